//! Monitors whether the family's other warden still responds.

mod stalls;

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use handoff::heartbeat::{Heartbeat, Side};
use handoff::lease::LinkHealth;
use machine::sys::clock;
use tokio::sync::Notify;
use transport::endpoint::{Connection, WardenEndpoint};

use self::stalls::Stalls;
use crate::timer::Timer;

/// Handle to the task that checks the link to the other warden.
#[derive(Debug)]
pub(super) struct LinkMonitor {
    link: Rc<Link>,
    /// How long the family survives without a reply from the peer.
    pub(super) lease: Duration,
}

#[derive(Debug)]
struct Link {
    endpoint: Rc<WardenEndpoint>,
    connection: Connection,
    heartbeat: Cell<Heartbeat>,
    /// `None` at a guest, whose lease must expire before home gives up, whatever the reason for the silence.
    stalls: Option<Cell<Stalls>>,
    recheck: Notify,
}

impl LinkMonitor {
    /// Starts a task that checks the link whenever its [`Heartbeat`] says so, until the connection closes. `report`
    /// receives the link state and is responsible for sending probes.
    pub(super) fn watch(
        side: Side,
        endpoint: Rc<WardenEndpoint>,
        connection: Connection,
        lease: Duration,
        report: impl Fn(LinkHealth) + 'static,
    ) -> LinkMonitor {
        let (now, uptime_ns) = (Instant::now(), clock::monotonic_ns().unwrap_or(0));
        let boot = now.checked_sub(Duration::from_nanos(uptime_ns.unsigned_abs())).unwrap_or(now);
        let heartbeat = Cell::new(Heartbeat::new(side, lease, boot, now));
        let stalls = (side == Side::Home).then(|| Cell::new(Stalls::new(now)));
        let link = Rc::new(Link { endpoint, connection, heartbeat, stalls, recheck: Notify::new() });
        tokio::task::spawn_local(check_until_closed(Rc::clone(&link), report));
        LinkMonitor { link, lease }
    }

    /// Triggers an immediate check, because a reply may have arrived.
    pub(super) fn check_now(&self) {
        self.link.expect_check_in(Duration::ZERO);
        self.link.recheck.notify_one();
    }

    /// Records that the family may need the link, so that a failure must be detected promptly.
    pub(super) fn on_activity(&self) {
        let now = Instant::now();
        if self.link.heartbeat.get().is_idle(now) {
            self.link.collect_ack();
            self.check_now();
        }
        self.link.update(|heartbeat| heartbeat.on_activity(now));
    }

    /// Records that this warden has replied to the peer's probe, which postpones the next check of a healthy link.
    pub(super) fn on_probe_answered(&self) {
        let now = Instant::now();
        self.link.collect_ack();
        self.link.update(|heartbeat| heartbeat.on_probe_answered(now));
        // On any other link the check would send a probe, and the wardens would answer each other without pause.
        if self.link.heartbeat.get().health(now) == LinkHealth::Alive {
            self.check_now();
        }
    }

    /// Returns whether the peer answers its probes.
    pub(super) fn is_in_contact(&self) -> bool {
        LinkHealth::from_silence(self.silence_duration(), self.lease) < LinkHealth::Suspect
    }

    /// Returns the peer's silence, as it counts against the lease.
    pub(super) fn silence_duration(&self) -> Duration {
        let now = Instant::now();
        let silence = self.link.heartbeat.get().silence(now);
        self.link.stalls.as_ref().map_or(silence, |stalls| stalls.get().deduct_from(silence, now))
    }

    /// Returns the time since the peer last responded, for messages to the user.
    pub(super) fn time_since_ack(&self) -> Duration {
        self.link.heartbeat.get().time_since_ack(Instant::now())
    }
}

impl Link {
    fn collect_ack(&self) {
        // A new network path has no acknowledgement yet.
        if let Some(sent) = self.endpoint.poll_last_acked_send_time(&self.connection) {
            self.update(|heartbeat| heartbeat.on_ack(sent));
        }
    }

    fn expect_check_in(&self, wait: Duration) {
        if let Some(stalls) = &self.stalls {
            let now = Instant::now();
            stalls.set(stalls.get().expect_check(now, wait, self.heartbeat.get().silence(now)));
        }
    }

    fn update(&self, change: impl FnOnce(&mut Heartbeat)) {
        let mut heartbeat = self.heartbeat.get();
        change(&mut heartbeat);
        self.heartbeat.set(heartbeat);
    }
}

async fn check_until_closed(link: Rc<Link>, report: impl Fn(LinkHealth)) {
    let (timer, mut was_suspect) = (Timer::new(), false);
    // The peer's datagrams serve only to be acknowledged.
    let closed = async { while link.connection.recv_datagram().await.is_some() {} };
    tokio::pin!(closed);
    loop {
        let wait = link.heartbeat.get().next_check_in(Instant::now());
        link.expect_check_in(wait);
        tokio::select! {
            () = &mut closed => return,
            () = timer.sleep(wait) => {}
            () = link.recheck.notified() => {}
        }
        link.collect_ack();
        let contact = link.heartbeat.get().health(Instant::now());
        if contact >= LinkHealth::Suspect {
            // Flow control can hold back the probes on the control stream, but not a datagram.
            link.connection.send_datagram(vec![0]);
        }
        if contact != LinkHealth::Alive || was_suspect {
            report(contact);
        }
        was_suspect = contact >= LinkHealth::Suspect || was_suspect && contact != LinkHealth::Alive;
    }
}
