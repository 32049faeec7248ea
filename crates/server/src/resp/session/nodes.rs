//! A connection's exchanges with the other nodes of the cluster.
//!
//! A handler asks with [`Session::ask_nodes`] and is called again once the answers are there. Consecutive `PUBLISH`
//! commands instead form a pipeline, so that they share one round trip.

use std::time::Duration;

use bytes::Bytes;
use firn_service::message::FAILOVER_CHANNEL;

use super::{CommandError, Session, Wait};
use crate::resp::auth::may_use;
use crate::resp::command::Command;
use crate::resp::parse::Args;
use crate::resp::relay::Question;
use crate::resp::relay::wire::Item;

fn is_publish(command: &Command) -> bool {
    matches!(command.name, "publish" | "spublish")
}

impl Session {
    /// Sends an item to the other nodes. Returns the [`Wait`] that the handler must return as an error.
    pub(crate) fn ask_nodes(&mut self, item: Item, limit: Option<Duration>) -> CommandError {
        let answers = self.shared.relay.as_ref().map(|relay| relay.send(item));
        self.question = Some(Question::Sent(answers.unwrap_or_default(), limit));
        Wait::FrontEnd.into()
    }

    /// Takes the answers to the current command's question, if it has asked one.
    pub(crate) fn take_answers(&mut self) -> Option<Vec<Bytes>> {
        match self.question.take()? {
            Question::Answered(answers) => Some(answers),
            Question::Sent(..) => None,
        }
    }

    /// The answers of the other nodes, of which a standalone server has none. The first call asks them and waits.
    pub(crate) fn answers_to(
        &mut self,
        item: impl FnOnce() -> Item,
        limit: Option<Duration>,
    ) -> Result<Vec<Bytes>, CommandError> {
        match self.take_answers() {
            None if self.shared.relay.is_some() => Err(self.ask_nodes(item(), limit)),
            answers => Ok(answers.unwrap_or_default()),
        }
    }

    /// Waits for the answers to the current command's question, if it has asked one.
    pub(crate) async fn wait_for_answers(&mut self) {
        self.question = match self.question.take() {
            Some(Question::Sent(answers, limit)) => {
                Some(Question::Answered(answers.collect(limit).await))
            }
            other => other,
        };
    }

    /// Starts a pipeline of `PUBLISH` commands with the current one.
    pub(crate) fn start_publishing(&mut self, args: Args<'_>) {
        if let Some(row) = self.table.find(args.get(0)) {
            self.pipeline.push(row, args);
        }
    }

    /// Whether the pipeline has `PUBLISH` commands. It then has no others.
    pub(crate) fn is_publishing(&self) -> bool {
        let first = self.pipeline.rows().next();
        first.is_some_and(|(row, _)| is_publish(&self.table.rows[usize::from(row)]))
    }

    /// Whether a command publishes to a channel that the client may use.
    pub(super) fn may_publish(&self, command: &Command, args: Args<'_>) -> bool {
        is_publish(command)
            && args.get(1) != FAILOVER_CHANNEL
            && may_use(self.service().caller(), args.get(1), false)
    }
}
