//! Handlers for `MULTI`, `DISCARD`, `WATCH` and `UNWATCH`. `EXEC` is implemented in [`crate::transaction`].

use super::CommandContext;
use crate::transaction::{Transaction, WatchedKeys, number_of};
use dcache_commands as command;
use dcache_protocol::error::WireError;
use dcache_state::clients::memory::Charge;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of keys that one client can watch.
const WATCHED_MAX: usize = 1 << 16;

pub fn multi(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let transaction = transaction_of(context);
    if transaction.is_open {
        return Err(WireError::Other("ERR MULTI calls can not be nested".into()));
    }
    transaction.is_open = true;
    context.client.is_special = true;
    if let Some(client) = &context.client.client {
        client.queued.store(1, Relaxed);
    }
    context.reply.ok();
    Ok(())
}

/// Fails an `MSET` or `MSETNX` whose last key has no value. Unlike other arity errors, this does not abort a transaction.
pub fn unpaired(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    Err(command::misfit(context.args))
}

pub fn discard(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if !context.client.transaction.as_ref().is_some_and(|transaction| transaction.is_open) {
        return Err(WireError::Other("ERR DISCARD without MULTI".into()));
    }
    context.client.end_transaction();
    context.reply.ok();
    Ok(())
}

/// Rejects an `EXEC` without `MULTI`. Inside a transaction, the session runs `EXEC` without calling this handler.
pub fn exec(_: &mut CommandContext<'_>) -> Result<(), WireError> {
    Err(WireError::Other("ERR EXEC without MULTI".into()))
}

pub fn unwatch(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.client.transaction.take_if(|transaction| !transaction.is_open);
    note_watched(context, 0);
    context.reply.ok();
    Ok(())
}

/// Publishes the number of watched keys for `CLIENT LIST`.
fn note_watched(context: &CommandContext<'_>, count: usize) {
    if let Some(client) = &context.client.client {
        client.watched.store(count as u32, Relaxed);
    }
}

/// Handles `WATCH`. Fingerprints of local keys are recorded immediately, and the session fetches those of remote keys
/// from their owners.
pub fn watch(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let CommandContext { node, view, database, args, .. } = *context;
    context.client.is_special = true;
    let transaction = transaction_of(context);
    if transaction.is_open {
        return Err(WireError::Other("ERR WATCH inside MULTI is not allowed".into()));
    }

    node.keyspace.changes.watch(&node.keyspace);
    let into = Arc::clone(&transaction.watched);
    let mut watched = into.lock();
    let mut elsewhere = Vec::new();

    for key in args.iter().skip(1) {
        let entry = (database, Box::from(key));
        if watched.contains_key(&entry) {
            continue;
        }

        // A pipelined `EXEC` must not run without its guard, so both errors make the transaction fail.
        if watched.len() + elsewhere.len() >= WATCHED_MAX {
            transaction.fail();
            return Err(WireError::Other("ERR too many watched keys".into()));
        }
        transaction.reserve(key.len())?;

        if view.is_mine(view.slot_in(database, key)) {
            watched.insert(entry, number_of(node, view, database, key));
        } else {
            elsewhere.push(entry.1);
        }
    }

    let count = watched.len() + elsewhere.len();
    drop(watched);
    if !elsewhere.is_empty() {
        context.client.watch_request = Some(Box::new(WatchedKeys { keys: elsewhere, into }));
    }

    note_watched(context, count);
    context.reply.ok();
    Ok(())
}

/// Returns the client's transaction state, and creates it if necessary.
fn transaction_of<'a>(context: &'a mut CommandContext<'_>) -> &'a mut Transaction {
    let state = &mut *context.client;
    state.transaction.get_or_insert_with(|| {
        let charge = Charge::new(context.node.clients().memory(), state.client.as_ref());
        Box::new(Transaction::new(charge))
    })
}
