//! `RESTORE` and imports: storing in-memory objects.

use firn_kv::object::by_type;
use firn_kv::object::by_type::descriptor::{BAD_DATA, Target};
use firn_kv::storage::Type;
use firn_rdb::Object;
use firn_rdb::decode::Sink;
use firn_rdb::payload::Payload;
use firn_store::budget::Account;
use firn_store::error::Error;
use firn_store::expiry::Expiry;

use crate::context::{Context, max_bulk, max_request};
use crate::error::{
    BAD_FOOTER, CommandError, CommandResult, SYNTAX, command_error, command_error_with,
};
use crate::pubsub::event::notify;
use crate::syntax::args::{Args, int};

/// The estimated CPU time to decode one byte of a `RESTORE` payload, which may decompress to 88 bytes.
const DECODE_NANOS_PER_BYTE: usize = 40;
/// Bytes charged per element in addition to its length, so that empty elements are not free.
const ELEMENT_OVERHEAD_BYTES: usize = 16;

/// Stores a value at `key` without reading the key. With `is_continuation`, adds it to the value that is there.
pub(crate) fn write(
    s: &mut Context,
    key: &[u8],
    object: &Object,
    expiry: Option<Expiry>,
    is_continuation: bool,
) -> CommandResult {
    let kind = Type::named(object.type_name()).ok_or(BAD_DATA)?;
    let target = Target {
        key,
        expiry,
        is_continuation,
    };
    by_type::of(kind).write(s, target, object)
}

/// Limits what a payload may expand to. Compressed strings, packed integers and the shared field names of a stream all
/// let a short payload describe far more data than it has bytes.
struct Budget {
    string_bytes: usize,
    bytes_left: usize,
    /// The account that charges the elements to the server's memory budget, and its error if it has refused one.
    account: Account,
    refusal: Option<Error>,
}

impl Sink for Budget {
    fn max_string_bytes(&self) -> usize {
        self.string_bytes
    }

    fn add_element(&mut self, bytes: usize) -> bool {
        self.refusal = self.account.add_element(bytes).err();
        self.bytes_left = self
            .bytes_left
            .saturating_sub(bytes + ELEMENT_OVERHEAD_BYTES);
        self.refusal.is_none() && self.bytes_left > 0
    }
}

/// Decodes a value, and gives up early on one that no transaction could write.
pub(crate) fn decode(s: &Context, payload: Payload<'_>) -> Result<Object, CommandError> {
    let limits = s.store().limits();
    let max_bytes = max_request(limits);
    let mut budget = Budget {
        string_bytes: max_bulk(limits),
        // Allow three times the size limit of a transaction, because this budget charges more for short elements than a
        // transaction does.
        bytes_left: max_bytes.saturating_mul(3),
        account: s.memory(),
        refusal: None,
    };
    match (payload.value(&mut budget), budget.refusal) {
        (_, Some(refusal)) => Err(refusal.into()),
        (Ok(decoded), None) => decoded.object.map_err(|why| {
            if why.ends_with("not supported") {
                command_error_with(format!("ERR Bad data format: {why}"))
            } else {
                BAD_DATA
            }
        }),
        (Err(firn_rdb::Error::Stopped), None) => Err(command_error_with(format!(
            "ERR the payload expands to more than the {max_bytes} bytes that a transaction may write: add the elements in several commands"
        ))),
        (Err(_), None) => Err(BAD_DATA),
    }
}

pub(crate) fn restore(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut replace = false;
    let mut absolute = false;
    let mut idle = false;
    let mut frequency = false;
    let mut at = 4;
    while at < args.len() {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"replace" => replace = true,
            b"absttl" => absolute = true,
            // `IDLETIME` and `FREQ` exclude each other, as in Redis. Both are validated and ignored.
            b"idletime" if at + 1 < args.len() && !frequency => {
                idle = true;
                at += 1;
                if int(args.get(at))? < 0 {
                    return Err(command_error("ERR Invalid IDLETIME value, must be >= 0"));
                }
            }
            b"freq" if at + 1 < args.len() && !idle => {
                frequency = true;
                at += 1;
                if !(0..=255).contains(&int(args.get(at))?) {
                    return Err(command_error(
                        "ERR Invalid FREQ value, must be >= 0 and <= 255",
                    ));
                }
            }
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    let key = args.get(1);
    let old = s.fetch_metadata(key)?;
    if !replace && old.is_some() {
        return Err(command_error("BUSYKEY Target key name already exists."));
    }
    let ttl = int(args.get(2))?;
    if ttl < 0 {
        return Err(command_error("ERR Invalid TTL value, must be >= 0"));
    }
    s.spend(args.get(3).len() * DECODE_NANOS_PER_BYTE)?;
    let object = decode(s, Payload::open(args.get(3)).ok_or(BAD_FOOTER)?)?;
    let now = s.time_ms();
    let expiry = match ttl {
        0 => None,
        ttl if absolute => Some(Expiry::at(s.lead().to_store(ttl as u64))),
        ttl => Some(Expiry::after(ttl as u64, now)),
    };
    if let Some(old) = &old {
        s.delete_found(key, old)?;
    }
    if expiry.is_none_or(|expiry| expiry.at_ms > now) {
        write(s, key, &object, expiry, false)?;
        s.event(notify::GENERIC, "restore", key);
    }
    s.out.ok();
    Ok(())
}
