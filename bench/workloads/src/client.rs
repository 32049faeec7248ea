//! A minimal RESP client.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::{ErrorReply, Result};

/// A reply, without its contents.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Value,
    Null,
    Error(String),
}

pub(crate) struct Client(BufReader<TcpStream>);

impl Client {
    pub(crate) fn connect(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends commands, whose words are separated by spaces, as one pipeline. Fails if a reply is an error.
    pub(crate) fn pipeline(&mut self, commands: &[String]) -> Result {
        self.send(&encode(commands)?)?;
        for command in commands {
            self.skip_reply()
                .map_err(|error| format!("{command:.60}: {error}"))?;
        }
        Ok(())
    }

    /// Sends `count` encoded commands, and returns their replies as they arrived. Fails if one holds an error.
    pub(crate) fn exchange(&mut self, request: &[u8], count: usize) -> Result<Vec<u8>> {
        self.send(request)?;
        let mut replies = Vec::new();
        let mut error = None;
        let mut pending = count;
        while pending > 0 {
            pending -= 1;
            let start = replies.len();
            self.0.read_until(b'\n', &mut replies)?;
            let line = str::from_utf8(&replies[start..])?.trim_end();
            let (kind, rest) = line
                .split_at_checked(1)
                .ok_or("the server closed the connection")?;
            match (kind, rest.parse::<usize>()) {
                ("-", _) => error = Some(ErrorReply(rest.to_owned())),
                ("*", Ok(len)) => pending += len,
                ("$", Ok(len)) => {
                    let body = replies.len();
                    replies.resize(body + len + 2, 0);
                    self.0.read_exact(&mut replies[body..])?;
                }
                _ => {}
            }
        }
        error.map_or(Ok(replies), |error| Err(error.into()))
    }

    /// Sends encoded commands.
    pub(crate) fn send(&mut self, request: &[u8]) -> Result {
        Ok(self.0.get_mut().write_all(request)?)
    }

    /// Reads the next reply, and fails if it is an error.
    pub(crate) fn skip_reply(&mut self) -> Result {
        match self.reply()? {
            Reply::Error(error) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Reads the next reply. An error inside an array is a failure.
    pub(crate) fn reply(&mut self) -> Result<Reply> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let (kind, rest) = line
            .trim_end()
            .split_at_checked(1)
            .ok_or("the server closed the connection")?;
        match (kind, rest.parse::<u64>()) {
            ("-", _) => Ok(Reply::Error(rest.to_owned())),
            ("$", Err(_)) => Ok(Reply::Null),
            ("$", Ok(len)) => {
                std::io::copy(&mut (&mut self.0).take(len + 2), &mut std::io::sink())?;
                Ok(Reply::Value)
            }
            ("*", Ok(len)) => (0..len)
                .try_for_each(|_| self.skip_reply())
                .map(|()| Reply::Value),
            _ => Ok(Reply::Value),
        }
    }
}

/// Encodes commands, whose words are separated by spaces.
pub(crate) fn encode(commands: &[String]) -> Result<Vec<u8>> {
    let mut request = Vec::new();
    for command in commands {
        encode_words(&mut request, &Vec::from_iter(command.split(' ')))?;
    }
    Ok(request)
}

/// Appends one command to a request.
pub(crate) fn encode_words(request: &mut Vec<u8>, words: &[&str]) -> Result {
    write!(request, "*{}\r\n", words.len())?;
    for word in words {
        write!(request, "${}\r\n{word}\r\n", word.len())?;
    }
    Ok(())
}

/// A number below `limit` that looks random and depends only on `seed`.
pub(crate) fn scatter(seed: u64, limit: u64) -> u64 {
    let mixed = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 16) % limit
}

/// Letters and digits that LZ4 cannot compress, and that depend only on `seed`.
pub(crate) fn noise(seed: u64, len: usize) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = Vec::with_capacity(len.next_multiple_of(8));
    for at in 0..len.div_ceil(8) as u64 {
        let word = scatter(seed.wrapping_mul(1 << 10) + at, 1 << 48);
        text.extend((0..8).map(|at| ALPHABET[(word >> (6 * at)) as usize % ALPHABET.len()]));
    }
    text.truncate(len);
    String::from_utf8(text).unwrap_or_default()
}
