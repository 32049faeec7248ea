//! No script stops a majority of the nodes.
