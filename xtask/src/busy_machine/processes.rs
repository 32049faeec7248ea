//! Finds the processes that one process has started.

use std::process::Command;

use crate::{Result, stdout};

/// The children of `ancestor`, their children, and so on. Each comes after its parent.
pub(super) fn descendants(ancestor: u32) -> Result<Vec<u32>> {
    let listing = stdout(Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]))?;
    Ok(descendants_in(&listing, ancestor))
}

fn descendants_in(listing: &str, ancestor: u32) -> Vec<u32> {
    let processes = Vec::from_iter(listing.lines().filter_map(parse_line));
    let mut found = Vec::new();
    let mut parents = vec![ancestor];
    while let Some(parent) = parents.pop() {
        for &(pid, ppid) in &processes {
            if ppid == parent {
                found.push(pid);
                parents.push(pid);
            }
        }
    }
    found
}

/// The ID of a process, and that of its parent.
fn parse_line(line: &str) -> Option<(u32, u32)> {
    let (pid, ppid) = line.trim().split_once(' ')?;
    Some((pid.parse().ok()?, ppid.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_process_of_anyone_else_is_found() {
        let listing = "  1   0\n 10   1\n 20   1\n  5  11\n 11  10\n 21  20\n";
        assert_eq!(descendants_in(listing, 10), [11, 5]);
    }
}
