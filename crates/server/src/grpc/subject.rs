//! Which namespace and keys a call concerns. The slow log is told both.

use firn_service::DEFAULT_NAMESPACE;
use firn_service::range::{Range, end_after};

use crate::grpc::proto;
use crate::grpc::proto::batch_request::Op;
use crate::grpc::proto::batch_request::op::Kind;
use crate::http::request::Request;
use crate::http::subject::Keys;

/// Maps an empty name to the default namespace.
pub(crate) fn namespace(name: &str) -> &str {
    if name.is_empty() {
        DEFAULT_NAMESPACE
    } else {
        name
    }
}

/// Converts a `KeyRange`. Absent fields leave the range unbounded.
pub(crate) fn range(requested: Option<proto::KeyRange>) -> Range {
    let requested = requested.unwrap_or_default();
    let mut end = requested.end.map(Vec::from);
    if requested.include_end {
        end = end.as_deref().and_then(end_after);
    }
    Range::new(
        requested.start.map(Vec::from),
        end,
        requested.prefix.map(Vec::from),
    )
}

/// A request message.
pub(super) trait Described {
    /// Records its namespace and its keys, if it has any.
    fn describe(&self, _running: &Request) {}
}

macro_rules! described {
    ($($message:ident |$request:ident| $keys:expr;)*) => {
        $(impl Described for proto::$message {
            fn describe(&self, running: &Request) {
                let $request = self;
                running.set_subject(namespace(&self.namespace), $keys);
            }
        })*
    };
}

described! {
    GetRequest |request| Keys::listed(Some(&request.key), 1);
    PutRequest |request| Keys::listed(Some(&request.key), 1);
    DeleteRequest |request| Keys::listed(Some(&request.key), 1);
    MultiGetRequest |request| Keys::listed(request.keys.first().map(|key| &key[..]), request.keys.len());
    BatchRequest |request| Keys::listed(request.ops.iter().find_map(key_of), request.ops.len());
    DeleteRangeRequest |request| Keys::of_range(&range(request.range.clone()));
    CommandRequest |request| Keys::of_command(&request.words);
}

impl Described for proto::ReleaseSnapshotRequest {}
impl Described for proto::ListNamespacesRequest {}
impl Described for proto::GetNamespaceRequest {}
impl Described for proto::CreateNamespaceRequest {}
impl Described for proto::DropNamespaceRequest {}
impl Described for proto::FlushRequest {}
impl Described for proto::CompactRequest {}
impl Described for proto::CheckpointRequest {}
impl Described for proto::VerifyRequest {}
impl Described for proto::StatsRequest {}
impl Described for tonic_health::pb::HealthCheckRequest {}

fn key_of(op: &Op) -> Option<&[u8]> {
    Some(match op.kind.as_ref()? {
        Kind::Put(it) => &it.key,
        Kind::Delete(it) => &it.key,
        Kind::Check(it) => &it.key,
        Kind::CheckValue(it) => &it.key,
        Kind::Get(it) => &it.key,
        Kind::Increment(it) => &it.key,
        Kind::Append(it) => &it.key,
        Kind::Expire(it) => &it.key,
        Kind::Persist(it) => &it.key,
        Kind::DeleteRange(_) | Kind::CheckRange(_) | Kind::DeleteAll(_) => return None,
    })
}
