//! The Redis modules whose commands are built in, for clients that look for them.

use std::fmt::Write as _;

use firn_service::redis::error::CommandResult;

use crate::parse::Args;
use crate::session::Session;

/// The name of each module, and the version whose replies FirnDB gives, as major * 10,000 + minor * 100.
const MODULES: &[(&str, i64)] = &[("ReJSON", 20_800), ("search", 21_000)];

/// The section `modules` of `INFO`.
pub(crate) fn info_modules(page: &mut String) {
    for (name, version) in MODULES {
        let _ = write!(
            page,
            "module:name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]\r\n"
        );
    }
}

pub(crate) fn list(session: &mut Session, _: Args<'_>) -> CommandResult {
    let out = &mut session.out;
    out.array(MODULES.len());
    for (name, version) in MODULES {
        out.map(4);
        out.bulk(b"name");
        out.bulk(name.as_bytes());
        out.bulk(b"ver");
        out.int(*version);
        out.bulk(b"path");
        out.bulk(b"");
        out.bulk(b"args");
        out.array(0);
    }
    Ok(())
}
