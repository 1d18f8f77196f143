//! Command table rows for pub/sub.

use super::row::{command, docs, keys, pattern, string_arg};
use crate::{Categories, Command, Dispatch, Flags, Handler, InternalFlags, Routing};

const SUBSCRIBE: Flags = Flags::PUBSUB.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE);
const PUBLISH: Flags = Flags::PUBSUB.or(Flags::LOADING).or(Flags::STALE).or(Flags::FAST);
const PUBLISH_FLAGS: Flags = Flags::PUBSUB.or(Flags::LOADING).or(Flags::STALE);

pub(super) const ROWS: &[Command] = &[
    Command {
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "2.0.0",
            "O(N) where N is the number of channels to subscribe to",
            "Subscribes the connection to channels.",
            &[string_arg("channel").multiple()],
        ),
        ..command("subscribe", -2, SUBSCRIBE, Categories::PUBSUB, Dispatch::Node(Handler::Subscribe))
    },
    Command {
        docs: docs(
            "pubsub",
            "2.0.0",
            "O(N) where N is the number of channels to unsubscribe from",
            "Unsubscribes from the given channels, or from all channels.",
            &[string_arg("channel").optional().multiple()],
        ),
        ..command("unsubscribe", -1, SUBSCRIBE, Categories::PUBSUB, Dispatch::Node(Handler::Unsubscribe))
    },
    Command {
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "2.0.0",
            "O(N) where N is the number of patterns to subscribe to",
            "Subscribes the connection to all channels that match the given patterns.",
            &[pattern("pattern").multiple()],
        ),
        ..command("psubscribe", -2, SUBSCRIBE, Categories::PUBSUB, Dispatch::Node(Handler::Psubscribe))
    },
    Command {
        docs: docs(
            "pubsub",
            "2.0.0",
            "O(N) where N is the number of patterns to unsubscribe from",
            "Unsubscribes from the given patterns, or from all patterns.",
            &[pattern("pattern").optional().multiple()],
        ),
        ..command("punsubscribe", -1, SUBSCRIBE, Categories::PUBSUB, Dispatch::Node(Handler::Punsubscribe))
    },
    Command {
        internal_flags: InternalFlags::PASSED_ON.or(InternalFlags::MESSAGES),
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "2.0.0",
            "O(N+M) where N is the number of subscribers and M the number of subscribed patterns",
            "Sends a message to a channel's subscribers on all nodes.",
            &[string_arg("channel"), string_arg("message")],
        ),
        ..command("publish", 3, PUBLISH, Categories::PUBSUB, Dispatch::Node(Handler::Publish))
    },
    Command {
        keys: &[keys(1, -1, 1, &["not_key"])],
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "7.0.0",
            "O(N) where N is the number of shard channels to subscribe to",
            "Subscribes the connection to shard channels.",
            &[string_arg("shardchannel").multiple()],
        ),
        ..command("ssubscribe", -2, SUBSCRIBE, Categories::PUBSUB, Dispatch::Node(Handler::Ssubscribe))
    },
    Command {
        docs: docs(
            "pubsub",
            "7.0.0",
            "O(N) where N is the number of shard channels to unsubscribe from",
            "Unsubscribes from the given shard channels, or from all shard channels.",
            &[string_arg("shardchannel").optional().multiple()],
        ),
        ..command("sunsubscribe", -1, SUBSCRIBE, Categories::PUBSUB, Dispatch::Node(Handler::Sunsubscribe))
    },
    Command {
        internal_flags: InternalFlags::PASSED_ON.or(InternalFlags::MESSAGES),
        keys: &[keys(1, 0, 1, &["not_key"])],
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "7.0.0",
            "O(N) where N is the number of subscribers",
            "Sends a message to the subscribers of a shard channel.",
            &[string_arg("shardchannel"), string_arg("message")],
        ),
        ..command("spublish", 3, PUBLISH, Categories::PUBSUB, Dispatch::Node(Handler::Spublish))
    },
    Command {
        docs: docs(
            "pubsub",
            "2.8.0",
            "Depends on the subcommand.",
            "Groups the subcommands that inspect subscriptions.",
            &[],
        ),
        ..command("pubsub", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        internal_flags: InternalFlags::MESSAGES,
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "2.8.0",
            "O(N) where N is the number of channels with subscribers",
            "Lists the channels that clients are subscribed to.",
            &[pattern("pattern").optional()],
        ),
        ..command("pubsub|channels", -2, PUBLISH_FLAGS, Categories::PUBSUB, Dispatch::Node(Handler::PubsubChannels))
    },
    Command {
        internal_flags: InternalFlags::MESSAGES,
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "2.8.0",
            "O(N) where N is the number of channels given",
            "Counts the subscribers of channels.",
            &[string_arg("channel").optional().multiple()],
        ),
        ..command("pubsub|numsub", -2, PUBLISH_FLAGS, Categories::PUBSUB, Dispatch::Node(Handler::PubsubNumsub))
    },
    Command {
        internal_flags: InternalFlags::MESSAGES,
        routing: Routing::Broadcast,
        docs: docs("pubsub", "2.8.0", "O(1)", "Counts the patterns that clients are subscribed to.", &[]),
        ..command("pubsub|numpat", 2, PUBLISH_FLAGS, Categories::PUBSUB, Dispatch::Node(Handler::PubsubNumpat))
    },
    Command {
        internal_flags: InternalFlags::MESSAGES,
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "7.0.0",
            "O(N) where N is the number of shard channels with subscribers",
            "Lists the shard channels that clients are subscribed to.",
            &[pattern("pattern").optional()],
        ),
        ..command(
            "pubsub|shardchannels",
            -2,
            PUBLISH_FLAGS,
            Categories::PUBSUB,
            Dispatch::Node(Handler::PubsubShardchannels),
        )
    },
    Command {
        internal_flags: InternalFlags::MESSAGES,
        routing: Routing::Broadcast,
        docs: docs(
            "pubsub",
            "7.0.0",
            "O(N) where N is the number of shard channels given",
            "Counts the subscribers of shard channels.",
            &[string_arg("shardchannel").optional().multiple()],
        ),
        ..command(
            "pubsub|shardnumsub",
            -2,
            PUBLISH_FLAGS,
            Categories::PUBSUB,
            Dispatch::Node(Handler::PubsubShardnumsub),
        )
    },
    Command {
        internal_flags: InternalFlags::MESSAGES,
        docs: docs("pubsub", "6.2.0", "O(1)", "Describes the PUBSUB subcommands.", &[]),
        ..command(
            "pubsub|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::PubsubHelp),
        )
    },
];
