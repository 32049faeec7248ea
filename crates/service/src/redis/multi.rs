//! The commands of one transaction: `MULTI` to `EXEC`, or a single command.
//!
//! The commands see the latest state and their own writes. Their writes form one batch, conditional on the watched keys
//! and the read set being unchanged. The batch is one log record, so it survives a crash entirely or not at all.

use crate::latch::stripe_of;
use crate::redis::args::{ArgBuffer, Args, Span};
use crate::redis::context::{Context, TxnOutcome, Watched, WriteSet, max_request};
use crate::redis::error::{CommandError, CommandResult, command_error, command_error_with};
use crate::redis::spec::{DataCommand, ExecMode};
use crate::redis::table::COMMANDS;
use crate::service::INLINE_WRITE_BYTES;

/// A list of commands that run as one transaction.
#[derive(Clone, Debug, Default)]
pub struct CommandList {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// For each command, its index in the command table and the end of its arguments in `spans`.
    commands: Vec<(u16, usize)>,
}

impl CommandList {
    /// Creates a list of one command.
    pub fn of(row: u16, args: Args<'_>) -> Self {
        let mut program = Self::default();
        program.push(row, args);
        program
    }

    /// Appends a command given as words, for callers without a RESP parser.
    ///
    /// # Errors
    /// The command is unknown or has the wrong number of arguments.
    pub fn add(&mut self, words: &[&str]) -> Result<(), CommandError> {
        let joined: ArgBuffer = words.iter().collect();
        let args = joined.args();
        let row = COMMANDS
            .row_of(args)
            .filter(|&row| COMMANDS.rows[usize::from(row)].accepts_arity(args.len()));
        let row = row.ok_or(command_error(
            "ERR unknown command, or wrong number of arguments",
        ))?;
        self.push(row, args);
        Ok(())
    }

    /// Number of commands.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Whether there are no commands.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Bytes of memory that the list would use with one more command of these arguments.
    pub fn bytes_with(&self, args: Args<'_>) -> usize {
        let more: usize = args.iter().map(|arg| arg.len() + size_of::<Span>()).sum();
        let rows = (self.commands.len() + 1) * size_of::<(u16, usize)>();
        self.bytes.len() + self.spans.len() * size_of::<Span>() + rows + more
    }

    /// Appends a command by its index in the command table. An index beyond the service's table denotes a command of
    /// the front end, which is skipped at run time but keeps its position among the replies.
    pub fn push(&mut self, row: u16, args: Args<'_>) {
        for arg in args.iter() {
            let from = self.bytes.len() as u32;
            self.bytes.extend_from_slice(arg);
            self.spans.push((from, self.bytes.len() as u32));
        }
        self.commands.push((row, self.spans.len()));
    }

    /// Iterates over the table index and arguments of each command.
    pub fn rows(&self) -> impl Iterator<Item = (u16, Args<'_>)> {
        let mut from = 0;
        self.commands.iter().map(move |&(row, to)| {
            let args = Args::new(&self.bytes, &self.spans[from..to]);
            from = to;
            (row, args)
        })
    }

    /// Iterates over the specification and arguments of each command. Commands of the front end have no specification.
    pub(crate) fn commands(
        &self,
    ) -> impl Iterator<Item = (Option<&'static DataCommand>, Args<'_>)> {
        let rows = COMMANDS.rows;
        self.rows()
            .map(move |(row, args)| (rows.get(usize::from(row)), args))
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.commands().flat_map(|(command, args)| {
            let positions = command.map(|command| command.key_positions(args));
            positions.into_iter().flatten().map(move |at| args.get(at))
        })
    }

    /// Whether a command scans or deletes keys or databases that its arguments do not name. The read set cannot
    /// validate those, so the state must be up to date before the command runs.
    pub(crate) fn scans(&self) -> bool {
        let mut commands = self.commands();
        commands.any(|(command, _)| {
            command.is_some_and(|c| matches!(c.how, ExecMode::BlockingPool | ExecMode::RangeWrite))
        })
    }

    /// Whether this is a single read-only command, whose reads no condition validates.
    pub(crate) fn is_read(&self) -> bool {
        let is_read = |command: &DataCommand| command.how == ExecMode::Read;
        self.len() == 1
            && self
                .commands()
                .any(|(command, _)| command.is_some_and(is_read))
    }

    /// Whether a script is among the commands.
    pub(crate) fn has_scripts(&self) -> bool {
        let mut commands = self.commands();
        commands.any(|(command, _)| command.is_some_and(|c| c.group == "scripting"))
    }

    /// The source, SHA-1 or function name of each script that the commands run.
    pub(crate) fn scripts(&self) -> impl Iterator<Item = &[u8]> {
        let runs_script =
            |command: &DataCommand| command.group == "scripting" && command.keys.0 > 0;
        let commands = self
            .commands()
            .filter(move |(command, _)| command.is_some_and(runs_script));
        commands.map(|(_, args)| args.get(1))
    }

    /// Whether the commands must run on the blocking pool, because they scan or are large.
    pub fn is_slow(&self) -> bool {
        self.bytes.len() > INLINE_WRITE_BYTES || self.scans()
    }

    /// Bit mask of the latches for the commands' keys and the watched keys.
    pub(crate) fn stripes(&self, watched: &[Watched]) -> u64 {
        if self.scans() {
            return u64::MAX;
        }
        let watched = watched.iter().map(|watched| watched.key.as_slice());
        self.keys()
            .chain(watched)
            .fold(0, |all, key| all | stripe_of(key))
    }

    /// Runs the transaction on a standalone server. `ends` receives the end offset of each reply, relative to the start
    /// of the first.
    ///
    /// # Errors
    /// The transaction failed or must be rerun. The context is unchanged.
    pub fn run(
        &self,
        context: &mut Context,
        watched: &[Watched],
        ends: &mut Vec<usize>,
    ) -> Result<TxnOutcome, CommandError> {
        if context.may_block {
            context.warm(self.keys())?;
        }
        let place = (context.db, context.ns.clone());
        let verdict = context.run_optimistic(self.stripes(watched), watched.len(), |context| {
            (context.db, context.ns) = place.clone();
            self.run_once(context, watched, ends)
        });
        if !matches!(verdict, Ok(TxnOutcome::Submitted)) {
            (context.db, context.ns) = place;
        }
        verdict
    }

    /// Runs the commands once and builds the batch of their writes.
    pub(crate) fn run_once(
        &self,
        context: &mut Context,
        watched: &[Watched],
        ends: &mut Vec<usize>,
    ) -> CommandResult {
        context.require(watched)?;
        context.overlay = Some(WriteSet::default());
        let run = self.run_all(context, ends);
        if run.is_ok() {
            return context.collect();
        }
        context.overlay = None;
        run
    }

    fn run_all(&self, context: &mut Context, ends: &mut Vec<usize>) -> CommandResult {
        let max_bytes = max_request(context.service().limits());
        let before = context.out.bytes.len();
        ends.clear();
        for (command, args) in self.commands() {
            if let Some(command) = command {
                context.run_queued(command, args)?;
            }
            let bytes = context.out.bytes.len() - before;
            if bytes > max_bytes {
                context.out.bytes.truncate(before);
                return Err(command_error_with(format!(
                    "ERR the replies of the transaction exceed {max_bytes} bytes: split it into smaller ones"
                )));
            }
            ends.push(bytes);
        }
        Ok(())
    }
}
