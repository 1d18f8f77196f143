//! The clients that receive push messages: a subscriber, a listener for keyspace events, and a client-side cache.
//!
//! While one stays connected, it must not miss anything. A node that cannot ensure that must disconnect it.

use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::incidents::Incident;
use super::reference::{EVENT_PATTERN, Event, event_in, parse_all, text};
use super::unit::{Args, KeyId, Outcome, Unit, args, shorten, show};
use super::workload::{CHANNELS, Key};
use crate::net::{MS, now};
use dcache_protocol::namespace::Reads;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;

/// The time in which a push message must arrive in a healthy cluster.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Default)]
pub struct Observers {
    subscriber: Option<Client>,
    /// The messages that were sent since the last audit, in order.
    sent: Vec<Message>,
    received: Vec<String>,

    listener: Option<Client>,
    expected_events: Vec<Event>,
    received_events: Vec<Event>,
    /// The keys whose events since the last audit are not known.
    unclear: BTreeSet<String>,

    tracker: Option<Client>,
    /// The contents of the keys that the tracking client has read and that have not been invalidated.
    cache: BTreeMap<KeyId, Value>,
}

struct Message {
    payload: String,
    publisher: u64,
    /// Whether the command is known to have run.
    is_certain: bool,
}

/// Returns the push messages that an observer has received, and drops it if its connection is closed.
fn take_pushes(observer: &mut Option<Client>) -> Vec<Value> {
    observer.take_if(|client| client.connection.is_closed());
    observer.as_mut().map(|client| parse_all(&client.connection.take_pushes())).unwrap_or_default()
}

impl Observers {
    /// Records the messages of a unit. If `is_calm` is set, also checks the number of their receivers.
    pub fn expect_messages(&mut self, publisher: u64, unit: &Unit, outcome: &Outcome, is_calm: bool) -> Checked {
        let mut reply = match outcome {
            Outcome::Refused(_) => return Ok(()),
            Outcome::Replied(reply) => reply.clone(),
            Outcome::Unknown => Value::Null,
        };
        let parts = unit.parts(&mut reply);

        for (at, command) in unit.commands.iter().enumerate().filter(|(_, command)| command[0] == "PUBLISH") {
            let count = parts.get(at).and_then(|(_, reply)| reply.as_integer());
            self.sent.push(Message { payload: command[2].clone(), publisher, is_certain: count.is_some() });

            let is_subscribed = self.subscriber.as_ref().is_some_and(|client| !client.connection.is_closed());
            if is_calm && is_subscribed && count.is_some_and(|count| count != 1) {
                return Err(format!("{unit} counted {count:?} subscribers instead of 1"));
            }
        }
        Ok(())
    }

    /// Records the keyspace events of a unit, or that they are not known.
    pub fn expect_events(&mut self, events: Option<Vec<Event>>, unit: &Unit, keys: &[Key]) {
        match events {
            Some(events) => self.expected_events.extend(events),
            None => self.unclear.extend(unit.keys.iter().map(|key| keys[*key].name.clone())),
        }
    }

    fn message_problem(&mut self) -> Option<String> {
        let pushes = take_pushes(&mut self.subscriber);
        self.received.extend(pushes.iter().filter_map(|push| Some(text(push.as_slice()?.get(2)?))));
        self.subscriber.as_ref()?;

        let mut unclaimed: Vec<&Message> = self.sent.iter().collect();
        for payload in &self.received {
            let Some(at) = unclaimed.iter().position(|message| message.payload == *payload) else {
                return Some(format!("message {} arrived twice, or was refused", shorten(payload)));
            };
            let message = unclaimed.remove(at);
            if let Some(earlier) = unclaimed[..at].iter().find(|it| it.is_certain && it.publisher == message.publisher)
            {
                return Some(format!(
                    "message {} arrived without the earlier {}",
                    shorten(payload),
                    shorten(&earlier.payload)
                ));
            }
        }

        let lost = unclaimed.iter().find(|message| message.is_certain)?;
        Some(format!("a connected subscriber did not receive message {}", shorten(&lost.payload)))
    }

    fn event_problem(&mut self, keys: &[Key]) -> Option<String> {
        self.received_events.extend(take_pushes(&mut self.listener).iter().filter_map(event_in));
        self.listener.as_ref()?;

        keys.iter().filter(|key| !self.unclear.contains(&key.name)).find_map(|key| {
            let names = |events: &[Event]| -> Vec<String> {
                let own = events.iter().filter(|(name, _)| *name == key.name).map(|(_, event)| event.clone());
                own.filter(|event| event != "expired" && event != "evicted").collect()
            };
            let expected = names(&self.expected_events);
            let received = names(&self.received_events);

            let same = expected.iter().zip(&received).take_while(|(one, other)| one == other).count();
            let (expected, received) = (&expected[same..], &received[same..]);
            (expected != received)
                .then(|| format!("the events of {} continue with {received:?} instead of {expected:?}", key.name))
        })
    }

    fn apply_invalidations(&mut self, keys: &[Key]) {
        for push in take_pushes(&mut self.tracker) {
            match push.as_slice().and_then(|push| push.get(1)?.as_slice()) {
                Some(names) => self.cache.retain(|key, _| names.iter().all(|name| text(name) != keys[*key].name)),
                None => self.cache.clear(),
            }
        }
        if self.tracker.is_none() {
            self.cache.clear();
        }
    }
}

impl Driver {
    /// Reads a key through the tracking client, and caches it.
    pub async fn fill_cache(&mut self) -> Checked {
        self.observers.apply_invalidations(&self.workload.keys);
        let Some(mut tracker) = self.observers.tracker.take() else { return Ok(()) };

        let key = self.workload.any_key();
        let unit = Unit::command(args(&["DUMP", &self.workload.keys[key].name]), [key].into());
        let outcomes = self.run_units(&mut tracker, std::slice::from_ref(&unit)).await?;
        self.observers.tracker = Some(tracker);

        if let [Outcome::Replied(reply)] = &outcomes[..]
            && self.causes.spec(key).reads == Reads::Primary
        {
            self.observers.cache.insert(key, self.oracle.reference.normalized(&unit, reply.clone()));
        }
        Ok(())
    }

    /// Checks that the cache holds only current values within `timeout`.
    pub async fn check_cache(&mut self, timeout: Duration) -> Checked {
        self.until_no_problem(timeout, |driver| {
            driver.observers.apply_invalidations(&driver.workload.keys);
            let (key, contents) = driver.observers.cache.iter().find(|(key, it)| !driver.oracle.may_hold(**key, it))?;
            Some(format!("a tracking client still caches {} for {}", show(contents), driver.workload.keys[*key].name))
        })
        .await
    }

    /// Checks the observers after an audit, and connects those that are missing.
    pub async fn check_observers(&mut self, ongoing: &[Incident]) -> Checked {
        if !ongoing.is_empty() {
            return Ok(());
        }

        self.check_cache(DELIVERY_TIMEOUT).await?;
        self.until_no_problem(DELIVERY_TIMEOUT, |driver| driver.observers.message_problem()).await?;
        // The events of a write that was lost may or may not have been sent.
        if self.causes.is_interrupted() {
            self.observers.listener = None;
        }
        self.until_no_problem(DELIVERY_TIMEOUT, |driver| driver.observers.event_problem(&driver.workload.keys)).await?;

        // Messages and events that may or may not come must not be taken for later ones.
        if self.observers.sent.iter().any(|message| !message.is_certain) || !self.observers.unclear.is_empty() {
            sleep(MS * 150).await;
            self.observers.message_problem().map_or(Ok(()), Err)?;
            take_pushes(&mut self.observers.listener);
        }

        let Observers { subscriber, listener, tracker, cache, .. } = std::mem::take(&mut self.observers);
        self.observers = Observers {
            subscriber: self
                .connected(subscriber, Feature::Subscribers, args(&["SUBSCRIBE", CHANNELS[0], CHANNELS[1]]))
                .await?,
            listener: self.connected(listener, Feature::KeyEvents, args(&["PSUBSCRIBE", EVENT_PATTERN])).await?,
            tracker: self.connected(tracker, Feature::Tracking, args(&["CLIENT", "TRACKING", "ON"])).await?,
            cache,
            ..Observers::default()
        };
        Ok(())
    }

    async fn connected(&self, observer: Option<Client>, feature: Feature, request: Args) -> Checked<Option<Client>> {
        if observer.is_some() || !self.features.has(feature) {
            return Ok(observer);
        }

        let mut client = Client::connect(&self.world, &[], Version::Resp3).await.ok_or("no node accepts a client")?;
        client.send(&self.world, std::slice::from_ref(&request)).await;
        client.connection.take_pushes();

        self.world.note(&format!("client {} at node {}: {request:?}", client.id, client.node()));
        Ok(Some(client))
    }

    async fn until_no_problem(
        &mut self,
        timeout: Duration,
        problem: impl Fn(&mut Driver) -> Option<String>,
    ) -> Checked {
        let deadline = now() + timeout;
        while let Some(problem) = problem(self) {
            if now() >= deadline {
                return Err(format!("{problem}, after {:?}", self.causes.incidents));
            }
            sleep(MS * 10).await;
        }
        Ok(())
    }
}
