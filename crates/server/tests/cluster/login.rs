//! A request gets the same access decision on every node.
