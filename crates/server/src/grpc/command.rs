//! Redis commands over gRPC.

use firn_service::IdempotencyKey;
use firn_service::error::Result;
use firn_service::redis::value::Reply;

use crate::grpc::proto::value::{Kind, List, Map, Pair};
use crate::grpc::proto::{CommandRequest, CommandResponse, Value};
use crate::grpc::subject;
use crate::http::RequestHandler;

pub(crate) async fn command(
    frontend: &RequestHandler,
    request: CommandRequest,
    key: Result<Option<IdempotencyKey>>,
) -> Result<CommandResponse> {
    let namespace = subject::namespace(&request.namespace);
    let reply = frontend
        .for_commands()
        .command_with(namespace, &[request.words], key?)
        .await?;
    Ok(CommandResponse {
        reply: reply.into_iter().next().map(value),
    })
}

fn value(reply: Reply) -> Value {
    let kind = match reply {
        Reply::Null => None,
        Reply::Status(text) => Some(Kind::Status(text)),
        Reply::Error(text) => Some(Kind::Error(text)),
        Reply::Integer(number) => Some(Kind::Integer(number)),
        Reply::Double(number) => Some(Kind::Double(number)),
        Reply::Boolean(is_true) => Some(Kind::Boolean(is_true)),
        Reply::Bytes(bytes) => Some(Kind::Bytes(bytes.into())),
        Reply::List(items) => Some(Kind::List(List {
            items: items.into_iter().map(value).collect(),
        })),
        Reply::Map(pairs) => Some(Kind::Map(Map {
            pairs: pairs
                .into_iter()
                .map(|(name, it)| Pair {
                    name: Some(value(name)),
                    value: Some(value(it)),
                })
                .collect(),
        })),
    };
    Value { kind }
}
