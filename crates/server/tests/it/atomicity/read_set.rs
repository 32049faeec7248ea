//! What a failed command has read stays in the read set of its transaction.

use firn_engine::{WriteBatch, WriteOptions};
use firn_service::Caller;
use firn_service::redis::args::ArgBuffer;
use firn_service::redis::context::WriteSet;
use firn_service::redis::table::COMMANDS;
use firn_service::redis::{Context, TxnOutcome};

use super::start;
use crate::resp_client::bulk;

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_runs_again_if_the_cause_of_an_error_has_changed() {
    let (server, mut client) = start().await;
    for in_transaction in [false, true] {
        client.line("SET counter text").await;
        let mut context = Context::new(server.service.serve(Caller::UNRESTRICTED), &COMMANDS);
        let words: ArgBuffer = ["incr", "counter"].iter().collect();
        let incr = &COMMANDS.rows[usize::from(COMMANDS.row_of(words.args()).unwrap())];
        let verdict = context.run_optimistic(0, 0, |context| {
            context.overlay = in_transaction.then(WriteSet::default);
            let failed = context.run(incr.run, incr, words.args()).is_err();
            context.overlay = None;
            if failed {
                // Another client changes the key between the failed command and the commit.
                let (db, mut batch) = (server.service.engine(), WriteBatch::new());
                batch
                    .put(&db.default_namespace(), b"counter", b"1")
                    .unwrap();
                db.write(batch, &WriteOptions::sync()).unwrap();
            }
            context.put(b"failed", failed.to_string().as_bytes(), None)
        });
        assert_eq!(verdict.unwrap(), TxnOutcome::Submitted);
        if let Some(ticket) = context.take_ticket() {
            ticket.acked().await.unwrap();
        }
        assert_eq!(client.line("GET failed").await, bulk("false"));
    }
    server.stop().await;
}
