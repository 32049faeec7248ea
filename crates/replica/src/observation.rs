//! Observations: the versions that the leader has found under the keys of a write's conditions.
//!
//! The leader puts them into the log in front of the write. A node then decides such a condition from the entry alone,
//! without reading its key. The leader records only what every node would find when it applies the write, so the
//! outcome is the same either way (see `node::validation`).
//!
//! An observation is a varint: 0 if each node reads the key, 1 if the key is absent, and otherwise its version plus 1.

use firn_common::wire::Wire;
use firn_engine::batch::{BatchReader, Condition, Requirement};
use firn_engine::state_machine::apply::{Change, EntryWriter, Outcome};
use firn_engine::{Error, Result, SeqNo};
use firn_io::codec::{Reader, put_varint_u64};

/// What the leader knows about the key of one condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Observation {
    /// The leader has not determined the key's version, so each node reads the key when it applies the write.
    Unknown,
    /// The key has this version, or is absent.
    Found(Option<SeqNo>),
}

const UNKNOWN: u64 = 0;
const ABSENT: u64 = 1;

impl Wire for Observation {
    fn put(&self, out: &mut Vec<u8>) {
        let number = match self {
            Self::Unknown => UNKNOWN,
            Self::Found(None) => ABSENT,
            // Versions start at 1, so the sum never equals `ABSENT`.
            Self::Found(Some(version)) => ABSENT + version.0,
        };
        put_varint_u64(out, number);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(match r.varint_u64()? {
            UNKNOWN => Self::Unknown,
            ABSENT => Self::Found(None),
            number => Self::Found(Some(SeqNo(number - ABSENT))),
        })
    }
}

/// Like [`EntryWriter::check`]. `observations` is empty, or has one item for each requirement.
pub(crate) fn check(
    entry: &EntryWriter<'_>,
    requirements: &[Requirement],
    observations: &[Observation],
) -> Result<Option<Outcome>> {
    if observations.is_empty() {
        return entry.check(requirements);
    }
    for (index, (required, observation)) in (0..).zip(requirements.iter().zip(observations)) {
        let actual = match *observation {
            Observation::Found(actual) if entry.has_namespace(required.namespace) => {
                confirm(entry, required, actual)?;
                if required.condition.holds(actual) {
                    continue;
                }
                actual
            }
            _ => match entry.check(std::slice::from_ref(required))? {
                Some(Outcome::ConditionFailed { actual, .. }) => actual,
                Some(other) => return Ok(Some(other)),
                None => continue,
            },
        };
        return Ok(Some(Outcome::ConditionFailed { index, actual }));
    }
    Ok(None)
}

/// Like [`EntryWriter::apply`], with the observations of the change's conditions.
#[inline]
pub(crate) fn apply(
    entry: &mut EntryWriter<'_>,
    change: &Change<'_>,
    observations: &[Observation],
) -> Result<Outcome> {
    let Change::Write {
        requirements,
        batch,
    } = change
    else {
        return entry.apply(change);
    };
    if observations.is_empty() || requirements.is_empty() {
        return entry.apply(change);
    }
    match check(entry, requirements, observations)? {
        Some(_) if lacks_namespace(entry, batch) => Ok(Outcome::NamespaceNotFound),
        Some(failed) => Ok(failed),
        None => entry.apply(&Change::Write {
            requirements: &[],
            batch: batch.clone(),
        }),
    }
}

fn lacks_namespace(entry: &EntryWriter<'_>, batch: &BatchReader<'_>) -> bool {
    let mut operations = batch.clone().operations().flatten();
    operations.any(|operation| !entry.has_namespace(operation.namespace))
}

/// In the simulator, every node compares an observation with its own data, and stops if they differ.
#[inline]
fn confirm(entry: &EntryWriter<'_>, required: &Requirement, observed: Option<SeqNo>) -> Result<()> {
    if !cfg!(feature = "planted-bugs") {
        return Ok(());
    }
    let as_observed = Requirement {
        condition: observed.map_or(Condition::Absent, Condition::VersionEquals),
        ..required.clone()
    };
    match entry.check(&[as_observed])? {
        None => Ok(()),
        Some(found) => Err(Error::InvalidArgument(format!(
            "the leader has observed {observed:?} for {required:?}, but this node finds {found:?}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let observations = vec![
            Observation::Unknown,
            Observation::Found(None),
            Observation::Found(Some(SeqNo(1))),
            Observation::Found(Some(SeqNo(300))),
        ];
        let bytes = [4, 0, 1, 2, 0xad, 2];
        let mut encoded = Vec::new();
        observations.put(&mut encoded);
        assert_eq!(encoded, bytes);
        assert_eq!(Wire::from_bytes(&bytes), Some(observations));
    }
}
