//! Commands that are one transaction: `MULTI` to `EXEC`, or one command alone.
//!
//! They run against the newest state and what they wrote themselves, and all that they wrote is one batch, on the
//! condition that watched keys have their versions and that everything the commands read is as they read it. What is
//! submitted is one record of the log: all of it survives, or nothing.

use crate::data::args::{Args, Joined, Span};
use crate::data::command::{DataCommand, How};
use crate::data::context::{Context, Overlay, Verdict, Watched, max_request};
use crate::data::stop::{Done, Stop, refuse, refuse_with};
use crate::data::table::COMMANDS;
use crate::locks::stripe_of;
use crate::service::INLINE_WRITE_BYTES;

/// See the module's page.
#[derive(Clone, Debug, Default)]
pub struct Program {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// The row of each command, and where its spans end.
    commands: Vec<(u16, usize)>,
}

impl Program {
    /// One command.
    pub fn of(row: u16, args: Args<'_>) -> Self {
        let mut program = Self::default();
        program.push(row, args);
        program
    }

    /// Adds a command, for those who have no parser.
    ///
    /// # Errors
    /// There is none of this name, or it takes another number of arguments.
    pub fn add(&mut self, words: &[&str]) -> Result<(), Stop> {
        let joined: Joined = words.iter().collect();
        let args = joined.args();
        let row = COMMANDS
            .row_of(args)
            .filter(|&row| COMMANDS.rows[usize::from(row)].takes(args.len()));
        let row = row.ok_or(refuse("ERR unknown command, or wrong number of arguments"))?;
        self.push(row, args);
        Ok(())
    }

    /// How many commands.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// The memory it takes with these arguments more.
    pub fn bytes_with(&self, args: Args<'_>) -> usize {
        let more: usize = args.iter().map(|arg| arg.len() + size_of::<Span>()).sum();
        let rows = (self.commands.len() + 1) * size_of::<(u16, usize)>();
        self.bytes.len() + self.spans.len() * size_of::<Span>() + rows + more
    }

    /// Adds a command by its row. Rows that are not in the table of the service are the door's: they are left out
    /// when the program runs, and have their place among the replies.
    pub fn push(&mut self, row: u16, args: Args<'_>) {
        for arg in args.iter() {
            let from = self.bytes.len() as u32;
            self.bytes.extend_from_slice(arg);
            self.spans.push((from, self.bytes.len() as u32));
        }
        self.commands.push((row, self.spans.len()));
    }

    /// Rows and arguments, in their order.
    pub fn rows(&self) -> impl Iterator<Item = (u16, Args<'_>)> {
        let mut from = 0;
        self.commands.iter().map(move |&(row, to)| {
            let args = Args::new(&self.bytes, &self.spans[from..to]);
            from = to;
            (row, args)
        })
    }

    /// The same with the commands; `None` for those of the door.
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

    /// Whether a command reads or deletes what it comes across, keys or databases. No condition says that this is as it
    /// was: the state must be new before it runs.
    pub(crate) fn walks(&self) -> bool {
        let mut commands = self.commands();
        commands
            .any(|(command, _)| command.is_some_and(|c| matches!(c.how, How::Thread | How::Sweep)))
    }

    /// Whether it is one command that reads: no condition says of what.
    pub(crate) fn is_read(&self) -> bool {
        let is_read = |command: &DataCommand| command.how == How::Read;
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

    /// Whether a command walks, or there are many bytes: it needs a thread that may wait.
    pub fn is_slow(&self) -> bool {
        self.bytes.len() > INLINE_WRITE_BYTES || self.walks()
    }

    /// The stripes of all its keys, and of those that are watched.
    pub(crate) fn stripes(&self, watched: &[Watched]) -> u64 {
        if self.walks() {
            return u64::MAX;
        }
        let watched = watched.iter().map(|watched| watched.key.as_slice());
        self.keys()
            .chain(watched)
            .fold(0, |all, key| all | stripe_of(key))
    }

    /// Runs it as a transaction, on a server by itself. `ends`: where each reply ends, from where the first begins.
    ///
    /// # Errors
    /// The context is as it was.
    pub fn run(
        &self,
        context: &mut Context,
        watched: &[Watched],
        ends: &mut Vec<usize>,
    ) -> Result<Verdict, Stop> {
        if context.on_thread {
            context.warm(self.keys())?;
        }
        let place = (context.db, context.ns.clone());
        let verdict = context.decide(self.stripes(watched), watched.len(), |context| {
            (context.db, context.ns) = place.clone();
            self.run_once(context, watched, ends)
        });
        if !matches!(verdict, Ok(Verdict::Done)) {
            (context.db, context.ns) = place;
        }
        verdict
    }

    /// Runs the commands and makes the batch of what they write.
    pub(crate) fn run_once(
        &self,
        context: &mut Context,
        watched: &[Watched],
        ends: &mut Vec<usize>,
    ) -> Done {
        context.require(watched)?;
        context.overlay = Some(Overlay::default());
        let run = self.run_all(context, ends);
        if run.is_ok() {
            return context.collect();
        }
        context.overlay = None;
        run
    }

    fn run_all(&self, context: &mut Context, ends: &mut Vec<usize>) -> Done {
        let most = max_request(context.service().limits());
        let before = context.out.bytes.len();
        ends.clear();
        for (command, args) in self.commands() {
            if let Some(command) = command {
                context.run_queued(command, args)?;
            }
            let bytes = context.out.bytes.len() - before;
            if bytes > most {
                context.out.bytes.truncate(before);
                return Err(refuse_with(format!(
                    "ERR the replies of a transaction have at most {most} bytes"
                )));
            }
            ends.push(bytes);
        }
        Ok(())
    }
}
