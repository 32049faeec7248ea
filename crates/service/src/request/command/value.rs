//! Runs Redis commands for front ends other than RESP, and returns the replies as values.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::run_detached;
use firn_common::wire::Wire;
use firn_redis::context::Context;
use firn_redis::context::wait::Unblock;
use firn_redis::error::into_coded;
use firn_redis::reply::Proto;
use firn_redis::request::multi::CommandList;
use firn_redis::request::{CommandRequest, CommandResponse};
use firn_redis::syntax::args::ArgBuffer;
use firn_redis::table::COMMANDS;
use firn_store::access::Right;
use firn_store::error::{Error, Result, unacknowledged};
use firn_store::idempotency::{IdempotencyKey, RequestHash, ResultSlot, explain_full_disk};

use crate::service::Service;

/// An error repeats at most this much of an unknown name.
const MAX_QUOTED_NAME_BYTES: usize = 64;

/// A decoded command reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A null reply.
    Null,
    /// A status such as `OK`.
    Status(String),
    /// An error from a command inside a transaction, or from a script.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A floating-point number.
    Double(f64),
    /// A boolean.
    Boolean(bool),
    /// A byte string.
    Bytes(Vec<u8>),
    /// An array, or the members of a set in any order.
    List(Vec<Self>),
    /// Key/value pairs.
    Map(Vec<(Self, Self)>),
}

impl Reply {
    /// Decodes the RESP3 reply at offset `at` and advances `at` past it.
    fn read(bytes: &[u8], at: &mut usize) -> Option<Self> {
        let kind = *bytes.get(*at)?;
        let rest = bytes.get(*at + 1..)?;
        let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
        let head = std::str::from_utf8(&rest[..end]).ok()?;
        *at += end + 3;
        let len = || head.parse::<usize>().ok();
        Some(match kind {
            b'+' => Self::Status(head.to_owned()),
            b'-' => Self::Error(head.to_owned()),
            b':' => Self::Integer(head.parse().ok()?),
            b',' => Self::Double(head.parse().ok()?),
            b'#' => Self::Boolean(head == "t"),
            b'_' => Self::Null,
            b'$' | b'=' | b'*' if head == "-1" => Self::Null,
            b'(' => Self::Bytes(head.as_bytes().to_vec()),
            b'$' | b'=' => {
                let text = bytes.get(*at..*at + len()?)?;
                *at += text.len() + 2;
                // A verbatim string starts with its format, such as `txt:`.
                let skipped = if kind == b'=' { 4 } else { 0 };
                Self::Bytes(text.get(skipped..)?.to_vec())
            }
            b'*' | b'~' | b'>' => {
                let items = (0..len()?).map(|_| Self::read(bytes, at));
                Self::List(items.collect::<Option<_>>()?)
            }
            b'%' => {
                let pairs = (0..len()?).map(|_| Self::read(bytes, at).zip(Self::read(bytes, at)));
                Self::Map(pairs.collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }
}

/// Whether a request has a command that may write data. `SCRIPT KILL` and `FUNCTION KILL` are flagged as writes, but
/// commit nothing.
fn may_change_data(request: &CommandRequest) -> bool {
    let mut commands = request
        .commands()
        .commands()
        .filter_map(|(command, _)| command);
    commands.any(|command| command.flags.writes && !command.name.ends_with("|kill"))
}

fn hash_of(commands: &[Vec<impl AsRef<[u8]>>]) -> RequestHash {
    // This prefix keeps the hash distinct from that of any key/value batch.
    let mut description = b"commands".to_vec();
    for words in commands {
        (words.len() as u64).put(&mut description);
        for word in words {
            RequestHash::of(word.as_ref()).put(&mut description);
        }
    }
    RequestHash::of(&description)
}

impl Service {
    /// Runs Redis data commands in a namespace: one command, or several as a transaction. Inside a transaction, a
    /// command's error becomes its reply. Blocking commands do not block.
    ///
    /// # Errors
    /// A command is unknown, is a connection or server command, has the wrong arity or is not permitted; a single
    /// command fails; or the store cannot read or write.
    pub fn command<'a>(
        &'a self,
        namespace: &'a str,
        commands: &'a [Vec<Vec<u8>>],
    ) -> BoxFuture<'a, Result<Vec<Reply>>> {
        self.command_with(namespace, commands, None)
    }

    /// Like [`Service::command`]. With an idempotency key, a repeat has no effect and gets the first replies.
    ///
    /// # Errors
    /// As [`Service::command`].
    pub fn command_with<'a>(
        &'a self,
        namespace: &'a str,
        commands: &'a [Vec<impl AsRef<[u8]> + Sync>],
        key: Option<IdempotencyKey>,
    ) -> BoxFuture<'a, Result<Vec<Reply>>> {
        Box::pin(async move {
            self.store().confirm_login(self.caller()).await?;
            let mut request = self.request_of(namespace, commands)?;
            // Only numbered databases have keyspace notifications.
            if self.kv().database_of(namespace).is_some() {
                request.notify_flags = self.redis().notify_flags();
            }
            if let Some(key) = key
                && may_change_data(&request)
                && self.caller().has_anywhere(Right::Write)
            {
                self.store()
                    .namespace_to_write(self.caller(), namespace)
                    .await?;
                let first_key = request.keys().next().unwrap_or_default();
                request.result_slot = Some(Arc::new(ResultSlot {
                    row_key: key.row_key(self.caller(), namespace, first_key),
                    request: hash_of(commands),
                }));
                return self.replies_once(request).await;
            }
            request.require_room(self.redis())?;
            self.replies_to(request).await
        })
    }

    /// Runs a request that has an idempotency key.
    async fn replies_once(&self, request: CommandRequest) -> Result<Vec<Reply>> {
        let adds_data = request
            .commands()
            .commands()
            .any(|(command, _)| command.is_some_and(|it| it.flags.adds_data));
        let explain = |error| {
            if adds_data {
                error
            } else {
                explain_full_disk(error)
            }
        };
        self.result_rows().await.map_err(explain)?;
        self.replies_to(request).await.map_err(explain)
    }

    /// Runs a request, and publishes its events before it returns.
    pub(crate) async fn call_and_publish(
        &self,
        request: Arc<CommandRequest>,
    ) -> Result<CommandResponse> {
        let may_publish =
            request.notify_flags != 0 || request.commands().scripts().next().is_some();
        if !may_publish {
            return self.call_then_publish(request, &Unblock::default()).await;
        }
        let service = self.clone();
        let call = Box::pin(async move {
            service
                .call_then_publish(request, &Unblock::default())
                .await
        });
        run_detached(call)
            .await
            .ok_or_else(|| unacknowledged(None))?
    }

    pub(crate) async fn call_then_publish(
        &self,
        request: Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse> {
        let response = self
            .call_until(request, unblock)
            .await
            .map_err(into_coded)?;
        self.inner.publisher.publish_events(&response.events).await;
        Ok(response)
    }

    /// Like [`Service::command`], for the server's own housekeeping.
    pub(super) async fn command_without_notifications(
        &self,
        namespace: &str,
        commands: &[Vec<Vec<u8>>],
    ) -> Result<Vec<Reply>> {
        self.replies_to(self.request_of(namespace, commands)?).await
    }

    /// Runs a command that only reads, outside the executor. So it works on a database that cannot be written. Blocks.
    ///
    /// # Errors
    /// As [`Service::command`].
    pub fn read_directly(&self, namespace: &str, words: Vec<Vec<u8>>) -> Result<Option<Reply>> {
        let request = self.request_of(namespace, &[words])?;
        let (Some(command), args) = request.commands().get(0) else {
            return Ok(None);
        };
        let mut context = Context::new(Arc::clone(self.redis()), self.caller().clone(), &COMMANDS);
        context.may_block = true;
        context.out.proto = Proto::V3;
        context.select_namespace(namespace).map_err(into_coded)?;
        context
            .run(command.run, command, args)
            .map_err(into_coded)?;
        Ok(Reply::read(&context.out.bytes, &mut 0))
    }

    /// Looks up the commands, and checks their arity and permissions.
    fn request_of(
        &self,
        namespace: &str,
        commands: &[Vec<impl AsRef<[u8]>>],
    ) -> Result<CommandRequest> {
        let mut command_list = CommandList::default();
        // An error needs a command index only if there are several commands.
        let at = |error: Error, index: usize| match commands.len() {
            1 => error,
            _ => error.at(index),
        };
        for (index, words) in commands.iter().enumerate() {
            let arg_buffer: ArgBuffer = words.iter().collect();
            let args = arg_buffer.args();
            let row = if args.is_empty() {
                None
            } else {
                COMMANDS.row_of(args)
            };
            let row = row.filter(|&row| {
                let command = &COMMANDS.rows[usize::from(row)];
                !matches!(command.name, "select" | "firn.durability")
            });
            let name = words.first().map_or(&[][..], AsRef::as_ref);
            let name = name
                .get(..MAX_QUOTED_NAME_BYTES)
                .unwrap_or(name)
                .escape_ascii()
                .to_string();
            let row = row.ok_or_else(|| {
                let detail = format!("{name:?} is not a data command");
                at(Error::invalid(detail), index)
            })?;
            let command = &COMMANDS.rows[usize::from(row)];
            if !command.accepts_arity(args.len()) {
                let detail = format!(
                    "{name} takes: {}",
                    if command.syntax.is_empty() {
                        "no arguments"
                    } else {
                        command.syntax
                    }
                );
                return Err(at(Error::invalid(detail), index));
            }
            if !command.is_allowed_to(self.caller()) {
                let detail = format!("the user has no permission to run {name}");
                return Err(at(Error::denied(detail), index));
            }
            command_list.push(row, args);
        }
        let db = self.kv().database_of(namespace);
        Ok(CommandRequest {
            db: db.unwrap_or(0),
            namespace: db.is_none().then(|| namespace.to_owned()),
            proto: Proto::V3,
            ..CommandRequest::of(command_list)
        })
    }

    /// Runs a request, publishes its events, and decodes its replies.
    async fn replies_to(&self, request: CommandRequest) -> Result<Vec<Reply>> {
        let count = request.commands().len();
        let answer = Box::pin(self.call_and_publish(Arc::new(request))).await?;
        let mut at = 0;
        let mut replies = Vec::with_capacity(count);
        while replies.len() < count {
            let reply = Reply::read(&answer.reply, &mut at);
            let reply =
                reply.ok_or_else(|| Error::new(Code::Internal, "cannot decode a command reply"))?;
            replies.push(reply);
        }
        Ok(replies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_read() {
        let read = |text: &str| Reply::read(text.as_bytes(), &mut 0);
        let bytes = |text: &str| Reply::Bytes(text.into());
        assert_eq!(read("$2\r\nab\r\n"), Some(bytes("ab")));
        assert_eq!(read("=6\r\ntxt:ab\r\n"), Some(bytes("ab")));
        assert_eq!(read("(12345\r\n"), Some(bytes("12345")));
        assert_eq!(read(",1.5\r\n"), Some(Reply::Double(1.5)));
        let map = Reply::Map(vec![(bytes("a"), Reply::Null)]);
        let list = Reply::List(vec![Reply::Integer(-3), Reply::Boolean(true), map]);
        assert_eq!(
            read("*3\r\n:-3\r\n#t\r\n%1\r\n$1\r\na\r\n_\r\n"),
            Some(list)
        );
        for cut in ["", "$5\r\nab\r\n", "*2\r\n:1\r\n", "?\r\n", ":1"] {
            assert_eq!(read(cut), None, "{cut:?}");
        }
    }
}
