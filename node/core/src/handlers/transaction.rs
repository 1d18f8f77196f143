//! Handlers for `MULTI`, `DISCARD`, `WATCH` and `UNWATCH`. `EXEC` is implemented in [`crate::transaction`].

use super::Context;
use crate::transaction::{Watched, WatchedKeys, number_of};
use dcache_protocol::error::WireError;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of keys that one client can watch.
const WATCHED_MAX: usize = 1 << 16;

pub fn multi(context: &mut Context<'_>) -> Result<(), WireError> {
    let client = &mut context.client;
    let transaction = client.transaction.get_or_insert_default();
    if transaction.is_open {
        return Err(WireError::Other("ERR MULTI calls can not be nested".into()));
    }
    transaction.is_open = true;
    client.is_special = true;
    if let Some(client) = &client.client {
        client.queued.store(1, Relaxed);
    }
    context.reply.ok();
    Ok(())
}

pub fn discard(context: &mut Context<'_>) -> Result<(), WireError> {
    if !context.client.transaction.as_ref().is_some_and(|transaction| transaction.is_open) {
        return Err(WireError::Other("ERR DISCARD without MULTI".into()));
    }
    context.client.end_transaction();
    context.reply.ok();
    Ok(())
}

/// Rejects an `EXEC` without `MULTI`. Inside a transaction, the session runs `EXEC` without calling this handler.
pub fn exec(_: &mut Context<'_>) -> Result<(), WireError> {
    Err(WireError::Other("ERR EXEC without MULTI".into()))
}

pub fn unwatch(context: &mut Context<'_>) -> Result<(), WireError> {
    if let Some(transaction) = &mut context.client.transaction {
        transaction.watched = Watched::default();
    }
    note_watched(context, 0);
    context.reply.ok();
    Ok(())
}

/// Publishes the number of watched keys for `CLIENT LIST`.
fn note_watched(context: &Context<'_>, count: usize) {
    if let Some(client) = &context.client.client {
        client.watched.store(count as u32, Relaxed);
    }
}

/// Handles `WATCH`. Fingerprints of local keys are recorded immediately, and the session fetches those of remote keys
/// from their owners.
pub fn watch(context: &mut Context<'_>) -> Result<(), WireError> {
    let (node, database) = (context.node, context.database);
    let transaction = context.client.transaction.get_or_insert_default();
    if transaction.is_open {
        return Err(WireError::Other("ERR WATCH inside MULTI is not allowed".into()));
    }
    let mut elsewhere = Vec::new();
    node.keyspace.changes.watch(&node.keyspace);
    let count = {
        let mut watched = transaction.watched.lock();
        for key in context.args.iter().skip(1) {
            if watched.len() + elsewhere.len() >= WATCHED_MAX {
                return Err(WireError::Other("ERR too many watched keys".into()));
            }
            if watched.iter().any(|(of, known, _)| *of == database && **known == *key) {
                continue;
            }
            match context.view.is_mine(context.view.slot_in(database, key)) {
                true => watched.push((database, key.into(), number_of(node, context.view, database, key))),
                false => elsewhere.push(Box::from(key)),
            }
        }
        watched.len() + elsewhere.len()
    };
    context.client.is_special = true;
    if !elsewhere.is_empty() {
        context.client.watch_request =
            Some(Box::new(WatchedKeys { keys: elsewhere, into: Arc::clone(&transaction.watched) }));
    }
    note_watched(context, count);
    context.reply.ok();
    Ok(())
}
