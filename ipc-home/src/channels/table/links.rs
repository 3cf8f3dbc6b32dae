//! Sends and receives the messages on links to other guest wardens.

use std::collections::VecDeque;
use std::time::Instant;

use transport::KeyHash;

use super::{ChannelAction, Channels};
use crate::channels::channel::{DirectChannel, Phase};
use crate::channels::link::{LinkState, PendingPing};
use crate::channels::protocol::{ChannelId, LinkMessage};

impl Channels {
    /// Handles a new connection to the guest warden with this key.
    pub fn on_connected(&mut self, key: KeyHash) {
        let Some(link) = self.links.get_mut(&key).filter(|link| link.state != LinkState::Lost) else {
            return;
        };
        (link.state, self.readiness_changed) = (LinkState::Connected, true);
        for channel in self.channels.values_mut().filter(|channel| channel.other_end.key == key) {
            channel.phase = channel.phase.max(Phase::InterruptingCalls);
        }
    }

    /// Handles the loss of the connection to a guest warden: all channels to it fall back.
    pub fn on_disconnected(&mut self, key: KeyHash) {
        let Some(link) = self.links.get_mut(&key).filter(|link| link.state != LinkState::Lost) else {
            return;
        };
        link.state = LinkState::Lost;
        self.actions.push_back(ChannelAction::HangUp(key));
        for (id, channel) in self.channels.iter_mut().filter(|(_, channel)| channel.other_end.key == key) {
            self.actions.extend(channel.fall_back().map(|remainder| ChannelAction::Report(*id, remainder)));
        }
    }

    /// Handles a frame from another guest warden. It can affect only the channels shared with that warden.
    pub fn on_frame(&mut self, key: KeyHash, messages: &[LinkMessage], mut tail: &[u8]) {
        self.readiness_changed = true;
        for message in messages {
            match *message {
                LinkMessage::EndOpened(id) => {
                    let Some(channel) = self.channel_to_warden(key, id) else { continue };
                    channel.on_other_end_opened();
                }
                LinkMessage::Written(id, length) => {
                    let Some(bytes) = tail.split_off(..length) else { return self.on_disconnected(key) };
                    let Some(channel) = self.channel_to_warden(key, id) else { continue };
                    if channel.phase != Phase::Open {
                        let missed = LinkMessage::WriteAfterFallback(channel.other_end.channel);
                        self.links.entry(key).and_modify(|link| link.send(missed));
                        continue;
                    }
                    let capacity = channel.end.inbound;
                    let cost = channel.inbound.kernel_buffer_cost() + capacity.kernel_buffer_cost(bytes);
                    if cost > capacity.bytes_max() {
                        return self.on_disconnected(key);
                    }
                    channel.inbound.push(bytes);
                }
                LinkMessage::ReadUpTo(id, to) => {
                    let Some(channel) = self.channel_to_warden(key, id) else { continue };
                    channel.outbound.mark_read_until(to);
                }
                LinkMessage::WriteAfterFallback(id) => {
                    let Some(channel) = self.channel_to_warden(key, id) else { continue };
                    channel.has_undelivered_writes = true;
                }
                LinkMessage::Ping(number) => {
                    self.send_read_acks(key);
                    self.links.entry(key).and_modify(|link| link.send(LinkMessage::Pong(number)));
                }
                LinkMessage::Pong(number) => {
                    self.links.entry(key).and_modify(|link| link.last_pong = number);
                }
                LinkMessage::ClockEntry(warden, _) if warden == self.own_warden_key => {}
                LinkMessage::ClockEntry(warden, count) => self.home_clock.update(warden, count),
            }
        }
    }

    fn channel_to_warden(&mut self, key: KeyHash, id: ChannelId) -> Option<&mut DirectChannel> {
        self.channels.get_mut(&id).filter(|channel| channel.other_end.key == key)
    }

    fn send_read_acks(&mut self, key: KeyHash) {
        let Some(link) = self.links.get_mut(&key) else { return };
        let channels = self.channels.values_mut().filter(|channel| channel.other_end.key == key);
        channels.filter_map(|channel| channel.take_read_ack(true)).for_each(|message| link.send(message));
    }

    /// Sends a ping to the guest warden with this key.
    pub(crate) fn send_ping(&mut self, key: KeyHash) -> PendingPing {
        self.last_ping_number += 1;
        if let Some(link) = self.links.get_mut(&key) {
            link.last_ping = self.last_ping_number;
            link.ping_after_writes.get_or_insert(self.last_ping_number);
            link.send(LinkMessage::Ping(self.last_ping_number));
        }
        PendingPing { key, number: self.last_ping_number }
    }

    /// Returns the pings whose acknowledgement proves that all earlier writes to direct channels have arrived. The
    /// family must wait for them before it sends anything else. The link to the warden `except` is skipped, because it
    /// preserves order by itself.
    pub(crate) fn write_barrier(&mut self, except: Option<KeyHash>) -> Vec<PendingPing> {
        let others =
            self.links.iter().filter(|(key, _)| **key != self.own_warden_key && Some(**key) != except);
        let unconfirmed = others.filter(|(key, link)| {
            link.ping_after_writes.is_none_or(|number| number > link.last_pong)
                || self.has_undelivered_writes_to(**key)
        });
        let unconfirmed: Vec<_> = unconfirmed.map(|(key, link)| (*key, link.ping_after_writes)).collect();
        unconfirmed
            .into_iter()
            .map(|(key, ping)| ping.map_or_else(|| self.send_ping(key), |number| PendingPing { key, number }))
            .collect()
    }

    /// Returns whether every ping in `pings` has been answered, or no longer matters because the channels to that
    /// guest are stalled in their fallback.
    pub(crate) fn are_pings_acked(&self, pings: &[PendingPing]) -> bool {
        pings.iter().all(|PendingPing { key, number }| {
            let has_pong = self.links.get(key).is_none_or(|link| link.last_pong >= *number);
            let mut channels = self.iter().filter(|(_, channel)| channel.other_end.key == *key);
            has_pong && !self.has_undelivered_writes_to(*key)
                || channels.all(|(_, channel)| channel.phase == Phase::FallbackStalled)
        })
    }

    fn has_undelivered_writes_to(&self, key: KeyHash) -> bool {
        let mut channels = self.channels.values().filter(|channel| channel.other_end.key == key);
        channels.any(|channel| channel.has_undelivered_writes && channel.phase != Phase::FallbackStalled)
    }

    pub(super) fn maintain_links(&mut self, now: Instant) {
        for key in self.links.keys().copied().collect::<Vec<_>>() {
            let is_used = self.channels.values().any(|channel| channel.other_end.key == key);
            let Some(link) = self.links.get_mut(&key) else { continue };
            let is_silent = link.is_silent(now);
            match link.state {
                _ if !is_used && (key == self.own_warden_key || link.state == LinkState::Lost) => {
                    drop(self.links.remove(&key))
                }
                _ if key == self.own_warden_key => {}
                _ if is_silent => self.on_disconnected(key),
                LinkState::Connected if is_used && link.last_ping == link.last_pong => {
                    self.send_ping(key);
                }
                _ => {}
            }
        }
    }

    /// Delivers the pending messages of channels whose two ends are both in this family. Returns whether a blocked
    /// system call may have become ready since the last check.
    pub(crate) fn take_readiness_change(&mut self) -> bool {
        self.send_read_acks(self.own_warden_key);
        while let Some(link) = self.links.get_mut(&self.own_warden_key)
            && let Some((messages, tail)) = link.unsent.pop_front()
        {
            self.on_frame(self.own_warden_key, &messages, &tail);
        }
        std::mem::take(&mut self.readiness_changed)
    }

    /// Returns whether enough has been written or read that the other end should be notified immediately.
    #[must_use]
    pub fn needs_flush(&self) -> bool {
        self.bytes_since_flush >= FLUSH_THRESHOLD_BYTES
    }

    /// Takes the pending actions for the guest warden. Calling this less often batches more messages into each frame.
    pub fn take_actions(&mut self) -> VecDeque<ChannelAction> {
        self.bytes_since_flush = 0;
        for channel in self.channels.values_mut() {
            if let Some(message) = channel.take_read_ack(false) {
                self.links.entry(channel.other_end.key).and_modify(|link| link.send(message));
            }
        }
        for (key, link) in self.links.iter_mut().filter(|(key, _)| **key != self.own_warden_key) {
            self.actions.extend(
                link.unsent.drain(..).map(|(messages, tail)| ChannelAction::Send(*key, messages, tail)),
            );
        }
        std::mem::take(&mut self.actions)
    }
}

/// Number of bytes read or written after which the other end is notified immediately. It is half of a default pipe
/// buffer, so that both ends stay busy.
const FLUSH_THRESHOLD_BYTES: usize = 32 << 10;
