//! The `INVALIDATE` handler, which invalidates values by tag, key prefix or key.
//!
//! By the time the client gets its reply, the values are invalid on all nodes, or stale if `SOFT` was given. This
//! module only parses the request; [`dcache_replication::invalidation`] carries it out.

use super::CommandContext;
use dcache_engine::InvalidationTarget;
use dcache_keyspace::tag::hashes_of;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::value::encode_request;

/// Maximum number of tags, prefixes or keys in one request.
const NAMES_MAX: usize = 10_000;

/// Maximum length of a key prefix, in bytes.
const PREFIX_BYTES_MAX: usize = 1024;
const ID_BYTES_MAX: usize = 256;

/// The work that an `INVALIDATE` request asks for.
#[derive(Debug)]
pub(crate) enum Invalidates {
    Recorded {
        targets: Vec<InvalidationTarget>,
        /// An optional ID that names the event. An invalidation whose ID has already been applied is skipped.
        id: Option<Box<[u8]>>,
    },
    /// An encoded `UNLINK` or `STALE` request for the named keys.
    Keys(Vec<u8>),
}

fn error(text: impl std::fmt::Display) -> WireError {
    WireError::Other(format!("ERR {text}"))
}

pub fn invalidate(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let metadata = &context.view.metadata;
    if !metadata.nodes.contains_key(&context.view.me) {
        return Err(WireError::ClusterDown { reason: "this node has not joined its cluster yet".into() });
    }

    let is_soft = context.arg(1).eq_ignore_ascii_case(b"soft");
    let mut at = 1 + usize::from(is_soft);
    let id = match context.arg(at).eq_ignore_ascii_case(b"id") {
        true => {
            at += 2;
            Some(id_of(context.arg(at - 1))?)
        }
        false => None,
    };

    let kind = context.arg(at);
    let names = || context.args.iter().skip(at + 1);
    if names().len() > NAMES_MAX {
        return Err(error(format_args!("at most {NAMES_MAX} names can be invalidated at once")));
    }

    let is = |name: &str| kind.eq_ignore_ascii_case(name.as_bytes()) && names().len() > 0;
    let invalidates = if is("tag") {
        let target = if is_soft { InvalidationTarget::SoftTag } else { InvalidationTarget::Tag };
        Invalidates::Recorded {
            targets: hashes_of(names())?
                .into_iter()
                .map(|hash| target(context.node.engine().shared_tag(hash)))
                .collect(),
            id,
        }
    } else if is("prefix") {
        let target = if is_soft { InvalidationTarget::SoftPrefix } else { InvalidationTarget::Prefix };
        let target = |name| Ok(target(context.database, prefix(name)?));
        let targets = names().map(target).collect::<Result<_, WireError>>()?;
        Invalidates::Recorded { targets, id }
    } else if is("key") && id.is_none() {
        let args: Vec<&[u8]> =
            std::iter::once(if is_soft { &b"STALE"[..] } else { b"UNLINK" }).chain(names()).collect();
        let mut request = Vec::new();
        encode_request(&args, &mut request);
        Invalidates::Keys(request)
    } else if is("key") {
        return Err(error(
            "ID can only be used with TAG or PREFIX; for keys, send INVALIDATE KEY and then INVALIDATE ID \
                 <id>",
        ));
    } else if id.is_some() && !is_soft && context.args.len() == at {
        Invalidates::Recorded { targets: Vec::new(), id }
    } else {
        return Err(WireError::Syntax);
    };

    context.client.invalidates = Some(invalidates);
    context.reply.ok();
    Ok(())
}

fn id_of(id: &[u8]) -> Result<Box<[u8]>, WireError> {
    match id.len() {
        1..=ID_BYTES_MAX => Ok(id.into()),
        _ => Err(error(format_args!("an ID must be 1 to {ID_BYTES_MAX} bytes long"))),
    }
}

fn prefix(name: &[u8]) -> Result<Box<[u8]>, WireError> {
    match name.len() {
        0 => Err(error("an empty prefix would match every key; use FLUSHDB to delete all keys")),
        1..=PREFIX_BYTES_MAX => Ok(name.into()),
        _ => Err(error(format_args!("a prefix can be at most {PREFIX_BYTES_MAX} bytes long"))),
    }
}
