//! Accounts for the work and the memory of the running command.

/// What the running command has used.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Nesting depth of commands: a script's commands run inside the script.
    depth: u32,
}

impl Meter {
    /// Called before every command, also inside a script.
    #[inline]
    pub(crate) fn begin_command(&mut self) {
        self.depth += 1;
    }

    /// Called after every command, whatever its result.
    #[inline]
    pub(crate) fn end_command(&mut self) {
        self.depth -= 1;
    }
}
