//! Rewrites one command of a replication stream or append-only file for FirnDB.
//!
//! Expiry times become absolute and *held* (postponed until the cut-over), and options that only a Redis replica
//! accepts are removed. Database numbers are handled in `replay`.

use firn_rdb::Object;
use firn_rdb::decode::Whole;
use firn_rdb::payload::{self, Payload};
use firn_redis::import::held;

use crate::entry::now_ms;
use crate::redis::resp::{Words, number};

/// Why a command cannot be applied.
pub(super) type Problem = String;

/// What [`rewrite`] has done.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The command is ready.
    Apply,
    /// The command changes no data.
    Ignore,
    /// The command names an idempotent stream producer, which FirnDB does not record. `applies` says whether the rest
    /// of the command must run.
    WithoutProducer { applies: bool },
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Converts an expiry time to its held form, which is so far in the future that the key cannot expire before the
/// cut-over.
pub(super) fn hold(at_ms: u64) -> Result<u64, Problem> {
    held::hold(at_ms).ok_or_else(|| "an expiry in the years 3084 to 3642 is not supported".into())
}

/// Holds the expiry times of hash fields. Returns whether there are any.
pub(super) fn hold_fields(object: &mut Object) -> Result<bool, Problem> {
    let Object::HashWithExpiry(fields) = object else {
        return Ok(false);
    };
    for (_, _, at) in fields {
        *at = at.map(hold).transpose()?;
    }
    Ok(true)
}

/// Replaces a time by a held time in Unix milliseconds. `unit` is `EX`, `PX`, `EXAT` or `PXAT`.
fn hold_word(word: Option<&mut Vec<u8>>, unit: &[u8]) -> Result<(), Problem> {
    let word = word.ok_or("the expiry is missing")?;
    let time: i64 = number(word).ok_or("the expiry is not a number")?;
    let ms = time.saturating_mul(if is(&unit[..1], "e") { 1_000 } else { 1 });
    let at = ms.saturating_add(if unit.len() == 2 { now_ms() as i64 } else { 0 });
    *word = hold(at.max(0) as u64)?.to_string().into_bytes();
    Ok(())
}

/// Finds an `EX`, `PX`, `EXAT` or `PXAT` option from `words[at]` on, and replaces it by `PXAT` with the held time.
fn hold_option(words: &mut Words, mut at: usize) -> Result<(), Problem> {
    while let Some(option) = words.get(at).map(|word| word.to_ascii_lowercase()) {
        at += match &option[..] {
            b"ex" | b"px" | b"exat" | b"pxat" => {
                words[at] = b"PXAT".to_vec();
                return hold_word(words.get_mut(at + 1), &option);
            }
            b"ifeq" | b"ifne" | b"ifdeq" | b"ifdne" => 2,
            b"fields" => break,
            _ => 1,
        };
    }
    Ok(())
}

/// Moves options that follow a hash command's fields to before `FIELDS`. Only Redis 8 accepts them at the end.
fn move_fields_last(words: &mut Words, words_per_field: usize) {
    let Some(at) = (2..words.len()).find(|at| is(&words[*at], "fields")) else {
        return;
    };
    let count = words.get(at + 1).and_then(|word| number::<u32>(word));
    let len = 2 + words_per_field * count.unwrap_or(0) as usize;
    if at + len < words.len() {
        words[at..].rotate_left(len);
    }
}

/// Removes the options of `XADD` and `XTRIM` that only a replica accepts. Returns whether one named a producer.
fn strip_stream_options(words: &mut Words) -> bool {
    let (mut at, mut has_producer) = (2, false);
    while let Some(option) = words.get(at).map(|word| word.to_ascii_lowercase()) {
        let has_sign = matches!(words.get(at + 1).map(Vec::as_slice), Some(b"=" | b"~"));
        let (kept, removed) = match &option[..] {
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => (1, 0),
            b"maxlen" | b"minid" => (2 + usize::from(has_sign), 0),
            // `LIMIT` is not needed: the source has already replaced the trim threshold by the exact result.
            b"limit" => (0, 2),
            b"idmpauto" => (0, 2),
            b"idmp" => (0, 3),
            _ => break,
        };
        has_producer |= option.starts_with(b"idmp");
        words.drain(at..words.len().min(at + removed));
        at += kept;
    }
    has_producer
}

fn hold_restore(words: &mut Words) -> Result<(), Problem> {
    words[0] = b"RESTORE".to_vec();
    if words.get(2).is_some_and(|ttl| ttl != b"0") {
        let is_absolute = words.iter().skip(4).any(|word| is(word, "absttl"));
        hold_word(words.get_mut(2), if is_absolute { b"pxat" } else { b"px" })?;
        words.push(b"ABSTTL".to_vec());
    }
    if let Some(dumped) = words.get_mut(3) {
        payload::fill_in_checksum(dumped);
    }
    let payload = words.get(3).and_then(|payload| Payload::open(payload));
    let decoded = (payload.ok_or("invalid payload")?).value(&mut Whole(512 << 20));
    let mut object = decoded.map_err(|error| error.to_string())?.object?;
    if hold_fields(&mut object)? {
        words[3] = payload::dump(&object);
    }
    Ok(())
}

/// Makes every expiry of a command absolute and held. `name` is in lower case.
pub(super) fn rewrite(name: &[u8], words: &mut Words) -> Result<Outcome, Problem> {
    match name {
        b"ping" | b"replconf" | b"publish" | b"spublish" | b"script" => return Ok(Outcome::Ignore),
        b"xcfgset" | b"xidmprecord" => return Ok(Outcome::WithoutProducer { applies: false }),
        b"xadd" | b"xtrim" if strip_stream_options(words) => {
            return Ok(Outcome::WithoutProducer { applies: true });
        }
        b"eval" | b"evalsha" | b"fcall" => {
            return Err(
                "scripts must be replicated as their effects, which is the default from Redis 5 on"
                    .into(),
            );
        }
        b"set" => hold_option(words, 3)?,
        b"getex" => hold_option(words, 2)?,
        b"hgetex" | b"hsetex" => {
            move_fields_last(words, if name == b"hsetex" { 2 } else { 1 });
            hold_option(words, 2)?;
        }
        b"msetex" => {
            let pairs = words.get(1).and_then(|word| number::<u32>(word));
            hold_option(words, 2 + 2 * pairs.unwrap_or(0) as usize)?;
        }
        b"setex" | b"psetex" if words.len() == 4 => {
            let unit = if name == b"setex" { b"EX" } else { b"PX" };
            words[0] = b"SET".to_vec();
            words.swap(2, 3);
            words.insert(3, unit.to_vec());
            hold_option(words, 3)?;
        }
        b"restore" | b"restore-asking" => hold_restore(words)?,
        _ => {
            let unit: &[u8] = match name.trim_prefix(b"h") {
                b"expire" => b"ex",
                b"pexpire" => b"px",
                b"expireat" => b"exat",
                b"pexpireat" => b"pxat",
                _ => return Ok(Outcome::Apply),
            };
            hold_word(words.get_mut(2), unit)?;
            if name[0] == b'h' {
                words[0] = b"HPEXPIREAT".to_vec();
                move_fields_last(words, 1);
            } else {
                // Drop any `NX`, `XX`, `GT` or `LT`: the source replicates the command only if its condition was true.
                words[0] = b"PEXPIREAT".to_vec();
                words.truncate(3);
            }
        }
    }
    Ok(Outcome::Apply)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(line: &str) -> String {
        let mut words: Words = line.split(' ').map(Vec::from).collect();
        rewrite(&words[0].to_ascii_lowercase(), &mut words).unwrap();
        let held = hold(5_000).unwrap().to_string();
        (String::from_utf8(words.join(&b' ')).unwrap()).replace(&held, "HELD")
    }

    #[test]
    fn a_payload_without_a_checksum_gets_one_and_a_wrong_one_is_refused() {
        let dumped = payload::dump(&Object::String(b"v".to_vec()));
        let with_checksum = |crc: [u8; 8]| -> Words {
            let payload = [&dumped[..dumped.len() - crc.len()], &crc].concat();
            vec![b"RESTORE".to_vec(), b"k".to_vec(), b"0".to_vec(), payload]
        };
        let mut words = with_checksum([0; 8]);
        assert_eq!(rewrite(b"restore", &mut words), Ok(Outcome::Apply));
        assert_eq!(words[3], dumped);
        assert!(rewrite(b"restore", &mut with_checksum([1; 8])).is_err());
    }

    #[test]
    fn only_expiry_times_are_held() {
        for (line, expected) in [
            ("SET ex px NX PXAT 5000", "SET ex px NX PXAT HELD"),
            ("set k v IFEQ ex exat 5", "set k v IFEQ ex PXAT HELD"),
            ("MSETEX 1 ex 7 PXAT 5000", "MSETEX 1 ex 7 PXAT HELD"),
            ("EXPIREAT k 5 GT", "PEXPIREAT k HELD"),
            (
                "hexpireat k 5 GT FIELDS 1 f",
                "HPEXPIREAT k HELD GT FIELDS 1 f",
            ),
            (
                "HSETEX k FIELDS 1 px 7 EXAT 5",
                "HSETEX k PXAT HELD FIELDS 1 px 7",
            ),
            (
                "HPEXPIREAT k 5000 FIELDS 1 f NX",
                "HPEXPIREAT k HELD NX FIELDS 1 f",
            ),
            (
                "HSETEX k KEEPTTL FIELDS 1 px 7",
                "HSETEX k KEEPTTL FIELDS 1 px 7",
            ),
            (
                "XADD k MAXLEN = 3 LIMIT 9 1-1 limit 2",
                "XADD k MAXLEN = 3 1-1 limit 2",
            ),
            ("XADD k IDMP p i 1-1 f v", "XADD k 1-1 f v"),
            ("XTRIM k MINID = 3 LIMIT", "XTRIM k MINID = 3"),
        ] {
            assert_eq!(rewritten(line), expected);
        }
        let line = rewritten("SETEX k 100 v");
        let at: u64 = line.strip_prefix("SET k v PXAT ").unwrap().parse().unwrap();
        assert!(held::release(at) < at && held::release(at) > now_ms() - 1_000_000);
    }
}
