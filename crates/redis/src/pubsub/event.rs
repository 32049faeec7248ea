//! Keyspace notifications, and the messages, reads and `MONITOR` entries of scripts.

use std::borrow::Cow;
use std::collections::VecDeque;

use firn_io::codec::{Reader, put_bytes, put_varint_u64};

use crate::pubsub::message::{Message, SHARDED};
use crate::syntax::args::Args;

/// A keyspace notification, or a script's message, read or command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The number of the database.
    pub db: usize,
    /// The `notify-keyspace-events` flag that enables the event.
    pub class: u32,
    /// The event name, such as `del`.
    pub name: Cow<'static, str>,
    /// The affected key, or the encoded message, read or command.
    pub key: Vec<u8>,
}

impl Event {
    /// The event of the class [`notify::PLACE`].
    pub(crate) const PLACE: Self = Self {
        db: 0,
        class: notify::PLACE,
        name: Cow::Borrowed("place"),
        key: Vec::new(),
    };

    /// Removes and returns the events that follow each one of the class [`notify::PLACE`]. Reads stay in `events`.
    pub fn split_at_places(events: &mut Vec<Self>) -> VecDeque<Vec<Self>> {
        let mut later = VecDeque::<Vec<Self>>::new();
        for event in std::mem::take(events) {
            if event.class == notify::PLACE {
                later.push_back(Vec::new());
            } else if event.class != notify::READ
                && let Some(last) = later.back_mut()
            {
                last.push(event);
            } else {
                events.push(event);
            }
        }
        later
    }

    /// Wraps a message that is published once the writes before it are acknowledged.
    pub fn of_message(message: Message<'_>) -> Self {
        let mut key = Vec::new();
        put_bytes(&mut key, message.channel);
        key.extend_from_slice(message.text);
        Self {
            db: 0,
            class: notify::MESSAGE,
            name: Cow::Borrowed(message.kind()),
            key,
        }
    }

    /// The published message, if this event carries one.
    pub fn message(&self) -> Option<Message<'_>> {
        let mut r = Reader::new(&self.key);
        let channel = r.bytes().filter(|_| self.class == notify::MESSAGE)?;
        Some(Message {
            channel,
            text: r.rest(),
            is_sharded: self.name == SHARDED,
        })
    }

    /// Calls `send` with each message that the event causes, if the notifications in `flags` are enabled.
    pub fn for_each_message(&self, flags: u32, mut send: impl FnMut(Message<'_>)) {
        if let Some(message) = self.message() {
            return send(message);
        }
        if flags & self.class == 0 {
            return;
        }
        let mut send_on = |channel: &[u8], text: &[u8]| {
            send(Message {
                channel,
                text,
                is_sharded: false,
            });
        };
        if flags & notify::KEYSPACE != 0 {
            let channel = [format!("__keyspace@{}__:", self.db).as_bytes(), &self.key].concat();
            send_on(&channel, self.name.as_bytes());
        }
        if flags & notify::KEYEVENT != 0 {
            let channel = format!("__keyevent@{}__:{}", self.db, self.name);
            send_on(channel.as_bytes(), &self.key);
        }
    }

    /// Wraps a key that a script read, with the version that it found (0: none). `None` stands for keys that are not
    /// reported, because there are too many.
    pub(crate) fn of_read(db: usize, read: Option<(&[u8], u64)>) -> Self {
        let mut encoded = Vec::new();
        if let Some((key, version)) = read {
            put_varint_u64(&mut encoded, version);
            encoded.extend_from_slice(key);
        }
        Self {
            db,
            class: notify::READ,
            name: Cow::Borrowed("read"),
            key: encoded,
        }
    }

    /// The key and version in an event of the class [`notify::READ`]. `None` if it stands for unreported keys.
    pub fn read(&self) -> Option<(&[u8], u64)> {
        let mut r = Reader::new(&self.key);
        let version = r.varint_u64()?;
        Some((r.rest(), version))
    }

    /// Wraps the time of a transaction, or that at which a blocked command must run again, in Unix microseconds.
    pub(crate) fn of_time(unix_micros: u64) -> Self {
        let mut key = Vec::new();
        put_varint_u64(&mut key, unix_micros);
        Self {
            db: 0,
            class: notify::TIME,
            name: Cow::Borrowed("time"),
            key,
        }
    }

    /// Removes the event of the class [`notify::TIME`], and returns its time.
    pub fn take_time(events: &mut Vec<Self>) -> Option<u64> {
        let event = events.pop_if(|event| event.class == notify::TIME)?;
        Reader::new(&event.key).varint_u64()
    }

    /// Wraps a command that a script ran, for `MONITOR`.
    pub(crate) fn of_command(db: usize, args: Args<'_>) -> Self {
        let mut key = Vec::new();
        args.iter().for_each(|arg| put_bytes(&mut key, arg));
        Self {
            db,
            class: notify::COMMAND,
            name: Cow::Borrowed("command"),
            key,
        }
    }

    /// The arguments of a script's command, if this event carries one.
    pub fn command(&self) -> Option<impl Iterator<Item = &[u8]>> {
        let mut r = Reader::new(&self.key);
        (self.class == notify::COMMAND).then(|| std::iter::from_fn(move || r.bytes()))
    }
}

/// The supported flags of `notify-keyspace-events`.
pub mod notify {
    /// Publish on `__keyspace@<db>__:<key>`.
    pub const KEYSPACE: u32 = 1;
    /// Publish on `__keyevent@<db>__:<event>`.
    pub const KEYEVENT: u32 = 2;
    /// `del`, `expire`, `rename_from` and the like.
    pub const GENERIC: u32 = 4;
    /// String commands.
    pub const STRING: u32 = 8;
    /// List commands.
    pub const LIST: u32 = 16;
    /// Set commands.
    pub const SET: u32 = 32;
    /// Hash commands.
    pub const HASH: u32 = 64;
    /// Sorted set commands.
    pub const SORTED_SET: u32 = 128;
    /// Internal: a message that a script published.
    pub const MESSAGE: u32 = 1 << 31;
    /// Internal: a command that a script ran.
    pub const COMMAND: u32 = 1 << 30;
    /// Internal: a key that a script or a transaction read, for client-side caching.
    pub const READ: u32 = 1 << 29;
    /// Internal: a time. It is the last event of its request.
    pub const TIME: u32 = 1 << 28;
    /// Internal: the place of a front end's command, such as `PUBLISH`, among the events of its transaction.
    pub const PLACE: u32 = 1 << 27;
    /// `expired`.
    pub const EXPIRED: u32 = 1 << 8;
    /// Stream commands.
    pub const STREAM: u32 = 1 << 10;
    /// JSON commands, which belong to a module in Redis.
    pub const MODULE: u32 = 1 << 11;
    /// Creation of a key.
    pub const NEW: u32 = 1 << 13;
    /// The alias `A`: every flag but `K`, `E`, `m` and `n`.
    pub const ALL: u32 = 0xffc & !(1 << 12);
}
