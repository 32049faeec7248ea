//! The JSON of a batch without HTTP, for `firn batch`.

use firn_api::code::Code;
use firn_api::http::Object;
use firn_engine::{Db, Durability};
use firn_service::Caller;
use firn_service::error::{Error, Result};

use crate::http::batch::render_batch;
use crate::http::batch_body::parse_ops;
use crate::http::batch_op::Members;
use crate::offline::core_of;

/// Checks the JSON of one operation of a batch.
///
/// # Errors
/// It is not an object, or a member is unknown or has the wrong type.
pub fn check_members(op: &[u8]) -> serde_json::Result<()> {
    serde_json::from_slice::<Object<Members<'_>>>(op).map(drop)
}

/// Applies the body of `POST /v1/batch` to `db`, and returns the body of the reply.
///
/// # Errors
/// Those of that route.
pub fn apply(db: &Db, namespace: &str, body: Vec<u8>, durability: Durability) -> Result<Vec<u8>> {
    let core = core_of(db);
    let ops = parse_ops(&core, &body.into())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let service = core.serve(Caller::UNRESTRICTED);
    let done = runtime.block_on(service.batch(namespace, ops, durability))?;
    Ok(render_batch(&done))
}
