//! The table of gRPC methods, which drives dispatch and the table in `docs/api/grpc.md`.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use firn_service::access::need::{READ, WRITE};
use firn_service::access::{Need, Right};

use crate::grpc::{Calling, GrpcDoor, Reflection, Reply, admin, command, health, kv, range, watch};
use crate::http::Guest;

/// The request size limit of a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    /// A few keys.
    Small,
    /// A key and a value.
    Value,
    /// `limits.body_bytes`.
    Body,
}

type Answering<'a> = Pin<Box<dyn Future<Output = Reply> + Send + 'a>>;
type Answer = for<'a> fn(&'a Arc<Guest>, Calling<'a>) -> Answering<'a>;

/// A method's handler. Frequent methods run inline and all others are boxed, because each call allocates a future as
/// large as the largest inline handler.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    Get,
    Put,
    /// A boxed handler for a single request message.
    Boxed(Answer),
    /// Like `Boxed`, with a response stream that never ends by itself.
    Lasting(Answer),
    /// A bidirectional stream.
    Reflection(fn(&GrpcDoor) -> Option<&Reflection>),
}

/// One row of the method table.
pub(crate) struct Method {
    pub(crate) path: &'static str,
    /// The required permission.
    pub(crate) need: Need,
    /// The `op` label in metrics.
    pub(crate) op: &'static str,
    pub(crate) size: Size,
    /// The equivalent HTTP route.
    pub(crate) http: &'static str,
    pub(crate) run: Run,
}

impl Method {
    /// Returns whether calls are long-lived streams that never end by themselves.
    pub(crate) fn is_lasting(&self) -> bool {
        matches!(self.run, Run::Lasting(_) | Run::Reflection(_))
    }
}

/// Wraps a unary handler.
macro_rules! unary {
    ($handler:path) => {
        Run::Boxed(|door, call| Box::pin(call.unary(move |asked| $handler(door, asked))))
    };
}

macro_rules! methods {
    ($($path:literal ($need:expr) $op:literal $size:ident $http:literal $run:expr;)*) => {
        /// Every method.
        pub(crate) const METHODS: &[Method] = &[$(Method {
            path: $path, need: $need, op: $op, size: Size::$size, http: $http, run: $run,
        },)*];
    };
}

methods! {
    "/firn.v1.KV/Get" (Need::Keys(READ)) "get" Small "GET /v1/keys/{key}" Run::Get;
    "/firn.v1.KV/Put" (Need::Keys(WRITE)) "put" Value "PUT /v1/keys/{key}" Run::Put;
    "/firn.v1.KV/Delete" (Need::Keys(WRITE)) "delete" Small "DELETE /v1/keys/{key}" unary!(kv::delete);
    "/firn.v1.KV/MultiGet" (Need::Keys(READ)) "mget" Body "POST /v1/mget" unary!(kv::multi_get);
    "/firn.v1.KV/Batch" (Need::Keys(WRITE)) "batch" Body "POST /v1/batch" unary!(kv::batch);
    "/firn.v1.KV/Range" (Need::Range(Right::Read)) "range" Small "GET /v1/range"
        Run::Boxed(|door, call| Box::pin(range::call(Arc::clone(door), call)));
    "/firn.v1.KV/DeleteRange" (Need::Range(Right::Write)) "delete_range" Small "DELETE /v1/range"
        unary!(kv::delete_range);
    "/firn.v1.KV/Watch" (Need::Range(Right::Read)) "watch" Small "GET /v1/watch"
        Run::Lasting(|door, call| Box::pin(watch::call(Arc::clone(door), call)));
    "/firn.v1.KV/Command" (Need::Known) "command" Body "POST /v1/command" unary!(command::command);

    "/firn.v1.Namespaces/List" (Need::Known) "namespace" Small "GET /v1/ns" unary!(admin::list);
    "/firn.v1.Namespaces/Get" (Need::Known) "namespace" Small "GET /v1/ns/{ns}" unary!(admin::info);
    "/firn.v1.Namespaces/Create" (Need::Namespace) "namespace" Small "PUT /v1/ns/{ns}" unary!(admin::create);
    "/firn.v1.Namespaces/Drop" (Need::Namespace) "namespace" Small "DELETE /v1/ns/{ns}" unary!(admin::remove);

    "/firn.v1.Admin/Flush" (Need::Admin) "flush" Small "POST /v1/admin/flush" unary!(admin::flush);
    "/firn.v1.Admin/Compact" (Need::Namespace) "compact" Small "POST /v1/admin/compact" unary!(admin::compact);
    "/firn.v1.Admin/Checkpoint" (Need::Admin) "checkpoint" Small "POST /v1/admin/checkpoint"
        unary!(admin::checkpoint);
    "/firn.v1.Admin/Verify" (Need::Admin) "verify" Small "POST /v1/admin/verify" unary!(admin::verify);
    "/firn.v1.Admin/Stats" (Need::Admin) "stats" Small "GET /v1/admin/stats" unary!(admin::stats);

    "/grpc.health.v1.Health/Check" (Need::Open) "health" Small "GET /readyz"
        Run::Boxed(|door, call| Box::pin(health::call(door, call)));
    "/grpc.health.v1.Health/Watch" (Need::Open) "health" Small "GET /readyz"
        Run::Lasting(|door, call| Box::pin(health::call(door, call)));
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo" (Need::Open) "reflection" Small ""
        Run::Reflection(|door| door.reflection_v1.as_ref());
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" (Need::Open) "reflection" Small ""
        Run::Reflection(|door| door.reflection_v1alpha.as_ref());
}

/// Looks up a method by its path.
pub(crate) fn method(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path == path)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;

    use super::*;
    use crate::grpc::proto;
    use crate::http::route::Target;

    #[test]
    fn every_method_of_the_descriptors_is_served_and_no_other() {
        let set = prost_types::FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
        let mut described = BTreeSet::new();
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    described.insert(format!(
                        "/{}.{}/{}",
                        file.package(),
                        service.name(),
                        method.name()
                    ));
                }
            }
        }
        let served = METHODS.iter().map(|method| method.path.to_owned());
        let served: BTreeSet<_> = served.filter(|path| path.starts_with("/firn.")).collect();
        assert_eq!(served, described);
    }

    #[test]
    fn a_method_needs_what_its_route_needs() {
        for method in METHODS.iter().filter(|method| !method.http.is_empty()) {
            let (verb, path) = method.http.split_once(' ').unwrap();
            let target = Target::parse(path).unwrap();
            let verb = http::Method::from_bytes(verb.as_bytes()).unwrap();
            assert!(target.methods().contains(&verb), "{}", method.path);
            assert_eq!(method.need, target.need(&verb), "{}", method.path);
            assert_eq!(method.op, target.op(&verb), "{}", method.path);
        }
    }
}
