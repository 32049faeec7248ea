//! Runs Redis commands for front ends other than RESP, and returns the replies as values.

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::Durability;
use firn_redis::context::Context;
use firn_redis::error::CommandError;
use firn_redis::reply::Proto;
use firn_redis::request::CommandRequest;
use firn_redis::request::multi::CommandList;
use firn_redis::syntax::args::ArgBuffer;
use firn_redis::table::COMMANDS;
use firn_replica::tasks;
use firn_replica::transport::BoxFuture;
use firn_store::error::{Error, Result};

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

/// Converts a command error to an API error with a code.
fn error_of(failure: CommandError) -> Error {
    let text = match failure {
        CommandError::Failed(error) => return *error,
        CommandError::Fenced(fenced) => return fenced.error(),
        CommandError::Error(text) => text,
        CommandError::Wait(_) | CommandError::NeedsTransaction => {
            return Error::new(Code::Internal, "unexpected wait in a command");
        }
    };
    let (prefix, detail) = text.split_once(' ').unwrap_or(("", &text));
    let code = match prefix {
        "WRONGTYPE" => Code::WrongType,
        "NOPERM" => Code::PermissionDenied,
        _ => Code::InvalidArgument,
    };
    match prefix {
        "ERR" | "NOPERM" => Error::new(code, detail),
        _ => Error::new(code, text.into_owned()),
    }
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
        Box::pin(async move { self.command_with(namespace, commands, None).await })
    }

    /// Like [`Service::command`]. `None` stands for the server's default durability.
    pub(crate) async fn command_with(
        &self,
        namespace: &str,
        commands: &[Vec<Vec<u8>>],
        durability: Option<Durability>,
    ) -> Result<Vec<Reply>> {
        let mut request = self.request_of(namespace, commands)?;
        request.durability = durability;
        // Only numbered databases have keyspace notifications.
        let notify_flags = self.redis().notify_flags();
        if notify_flags == 0 || self.redis().database_of(namespace).is_none() {
            return self.replies_to(request).await;
        }
        request.notify_flags = notify_flags;
        // A separate task publishes the notifications, even if the client cancels its request.
        let service = self.clone();
        let task = tasks::spawn(async move { service.replies_to(request).await });
        task.await.map_err(|_| self.store().pool().lost_job())?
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
        let (Some(command), args) = request.commands.get(0) else {
            return Ok(None);
        };
        let mut context = Context::new(Arc::clone(self.redis()), self.caller().clone(), &COMMANDS);
        context.may_block = true;
        context.out.proto = Proto::V3;
        context.select_namespace(namespace).map_err(error_of)?;
        context.run(command.run, command, args).map_err(error_of)?;
        Ok(Reply::read(&context.out.bytes, &mut 0))
    }

    /// Looks up the commands, and checks their arity and permissions.
    fn request_of(&self, namespace: &str, commands: &[Vec<Vec<u8>>]) -> Result<CommandRequest> {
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
            let name = words.first().map_or(&[][..], Vec::as_slice);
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
        let db = self.redis().database_of(namespace);
        Ok(CommandRequest {
            db: db.unwrap_or(0),
            namespace: db.is_none().then(|| namespace.to_owned()),
            proto: Proto::V3,
            ..CommandRequest::of(command_list)
        })
    }

    /// Runs a request, publishes its events, and decodes its replies.
    async fn replies_to(&self, request: CommandRequest) -> Result<Vec<Reply>> {
        let count = request.commands.len();
        let answer = self.call(Arc::new(request)).await.map_err(error_of)?;
        self.inner.publisher.publish_events(&answer.events).await;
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
