//! The messages between the node that coordinates a search and the shards. **Sent between nodes.**

use firn_common::wire::{Reader, Wire};
use firn_common::wire_enum;
use firn_search::{Counts, Found, Hit, Summary};

/// [`Counts`], with an encoding.
#[derive(Clone, Debug)]
pub struct SentCounts(pub(super) Counts);

impl Wire for SentCounts {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.documents.put(out);
        self.0.words.put(out);
        self.0.having.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self(Counts {
            documents: Wire::get(r)?,
            words: Wire::get(r)?,
            having: Wire::get(r)?,
        }))
    }
}

/// What a shard is asked for. All phases of a search read the same snapshot.
#[derive(Clone, Debug)]
pub enum Phase {
    /// Asks for `FT.INFO`, or for all hits up to the end of the page with their fields.
    Everything {},
    /// Asks for the document and word counts from which BM25 scores are computed.
    Count {},
    /// Asks for the hits up to the end of the page. Their fields are included if there are few hits.
    Find {
        /// The counts from the `Count` phase, summed over all shards.
        counts: Option<SentCounts>,
        /// Whether no other shard is asked.
        is_alone: bool,
    },
    /// The fields of some hits.
    Load {
        /// Their keys.
        keys: Vec<Vec<u8>>,
        /// The time at which the `Find` phase found these hits, in Unix milliseconds.
        found_at_ms: u64,
    },
}
wire_enum!(Phase {
    1 => Everything {},
    2 => Count {},
    3 => Find { counts, is_alone },
    4 => Load { keys, found_at_ms },
});

/// The search result of one store or shard. [`Answer`] encodes the fields that this encoding lacks.
#[derive(Debug, Default)]
pub struct Outcome {
    pub(super) found: Found,
    pub(super) summary: Summary,
    /// How much of the index is built, from 0 to `FULLY_BUILT`.
    pub(super) progress: u32,
}

impl Wire for Outcome {
    fn put(&self, out: &mut Vec<u8>) {
        let Summary {
            documents,
            invalid,
            bytes,
            ..
        } = self.summary;
        let counts = [
            documents,
            invalid,
            bytes,
            self.progress.into(),
            self.found.total,
            self.found.hits.len() as u64,
        ];
        counts.iter().for_each(|count| count.put(out));
        for hit in &self.found.hits {
            hit.nearness.put(out);
            hit.position.put(out);
            hit.key.put(out);
            hit.score.put(out);
            hit.fields.put(out);
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let summary = Summary {
            documents: Wire::get(r)?,
            invalid: Wire::get(r)?,
            bytes: Wire::get(r)?,
            failure: None,
        };
        let progress = Wire::get(r)?;
        let mut found = Found {
            total: Wire::get(r)?,
            ..Found::default()
        };
        for _ in 0..u64::get(r)? {
            found.hits.push(Hit {
                nearness: Wire::get(r)?,
                position: Wire::get(r)?,
                key: Wire::get(r)?,
                score: Wire::get(r)?,
                fields: Wire::get(r)?,
            });
        }
        Some(Self {
            found,
            summary,
            progress,
        })
    }
}

/// The result of a [`Phase`].
#[derive(Debug, Default)]
pub struct Answer {
    /// What was found.
    pub outcome: Outcome,
    pub(super) counts: Option<SentCounts>,
    /// If the hits lack their fields: the time at which they were found, in Unix milliseconds.
    pub(super) found_at_ms: Option<u64>,
}

impl From<Outcome> for Answer {
    fn from(outcome: Outcome) -> Self {
        Self {
            outcome,
            ..Self::default()
        }
    }
}

impl Wire for Answer {
    fn put(&self, out: &mut Vec<u8>) {
        self.outcome.put(out);
        (self.outcome.found.skipped as u64).put(out);
        self.outcome.summary.failure.put(out);
        self.counts.put(out);
        self.found_at_ms.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let mut outcome = Outcome::get(r)?;
        outcome.found.skipped = u32::get(r)? as usize;
        outcome.summary.failure = Wire::get(r)?;
        Some(Self {
            outcome,
            counts: Wire::get(r)?,
            found_at_ms: Wire::get(r)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        for golden in [
            &b"\x01"[..],
            b"\x02",
            b"\x03\x01\x05\x06\x01\x02\0",
            b"\x04\x01\x01k\x09",
        ] {
            assert_eq!(Phase::from_bytes(golden).unwrap().to_bytes(), golden);
        }
        let golden = b"\x01\x02\x03\x04\x05\x01\0\x01p\x01k\0\0\x06\x01\x01k\x01e\0\x01\x09";
        let answer = Answer::from_bytes(golden).unwrap();
        assert_eq!(
            (
                answer.outcome.found.total,
                answer.outcome.found.skipped,
                answer.found_at_ms
            ),
            (5, 6, Some(9))
        );
        assert_eq!(answer.to_bytes(), golden);
    }
}
