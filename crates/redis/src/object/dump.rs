//! `DUMP`.

use firn_kv::object::dump::{read_part, whole_payload};

use crate::context::Context;
use crate::error::CommandResult;
use crate::syntax::args::Args;

pub(crate) fn dump(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let payload = match read_part(s, key, None)? {
        Some(first) => whole_payload(s, key, first)?,
        None => None,
    };
    s.out.bulk_or_null(payload.as_deref());
    Ok(())
}
