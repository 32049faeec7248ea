//! A failed command changes nothing, and no command loses an element.
