//! The permission of a watch or a streamed range, which is checked again whenever users change.

use crate::access::{Access, Caller, Right};
use crate::error::Result;
use crate::range::Range;

/// A caller, and the keys that it reads.
#[derive(Debug)]
pub(crate) struct Permit {
    pub(crate) caller: Caller,
    /// `None`: all namespaces.
    pub(crate) namespace: Option<String>,
    pub(crate) range: Range,
}

impl Permit {
    /// Refuses unless the caller may read the whole range.
    pub(crate) fn check(&self) -> Result<()> {
        let Some(name) = &self.namespace else {
            return self.caller.require_global(Right::Read);
        };
        let (start, end) = (self.range.start.as_deref(), self.range.end.as_deref());
        let scope = self.caller.scope(name);
        scope.need_range(Right::Read, start.unwrap_or_default(), end)
    }

    /// Refuses if the caller is no longer authenticated, or may no longer read the range.
    pub(crate) fn renew(&mut self, access: &Access) -> Result<()> {
        if let Some(caller) = access.renewed(&self.caller)? {
            self.caller = caller;
            self.check()?;
        }
        Ok(())
    }
}
