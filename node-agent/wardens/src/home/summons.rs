//! A program that is away needs home for what nobody else can do for it: its family is brought home, and stays for a while.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ipc_home::deputy::Deputy;
use machine::config::CAME_HOME_FILE;
use migration::procfs;
use tokio::time::{Instant, sleep_until};
use transport::text::Text;

use super::HomeWarden;
use super::events::Event;
use crate::common::write_whole;
use crate::decide::stay::Stay;

/// What the family wants to come home for, and how that went before.
#[derive(Debug, Default)]
pub(super) struct Summons {
    /// What it needs; the thread that does waits for it.
    what: Option<Text>,
    /// It is being brought home for that.
    pub(super) is_followed: bool,
    /// After a return that failed: when to try again, and how long that is from then.
    again: Option<(Instant, Duration)>,
}

impl Summons {
    /// Whether it waits to be followed.
    pub(super) fn is_there(&self) -> bool {
        self.what.is_some()
    }

    /// When to try again.
    fn failed(&mut self, now: Instant) -> Instant {
        let pause = self.again.map_or(AGAIN_AFTER, |(_, pause)| (pause * 2).min(AGAIN_AFTER_MAX));
        self.again = Some((now + pause, pause));
        now + pause
    }
}

impl HomeWarden {
    /// Whether the family comes home when it asks for that. At home nothing would hold one that is confined.
    pub(super) fn takes_back(&self) -> bool {
        match &self.deputy {
            Some(deputy) => !Deputy::is_confined(deputy),
            None => matches!(self.bounds_at_home(), Ok(None)),
        }
    }

    /// The guest warden of this number says that the family needs home.
    pub(super) fn summoned(&mut self, number: u64, what: Text) {
        if self.present().is_some_and(|guest| guest.number == number) && self.takes_back() {
            self.summon(what);
        }
    }

    /// The family is to be brought home for this. After a return that failed it says so again at once, but that has its time.
    pub(super) fn summon(&mut self, what: Text) {
        if self.summons.again.is_none_or(|(due, _)| due <= Instant::now()) {
            self.summons.what = Some(what);
        }
    }

    /// Brings the family home, where its thread makes the call.
    pub(super) async fn follow_summons(&mut self) {
        let Some(what) = self.summons.what.take() else { return };
        if self.is_away() {
            self.summons.is_followed = true;
            let returned = self.relocate(None).await;
            self.summons.is_followed = false;
            if let Err(reason) = returned {
                tracing::warn!(%what, reason, "the family needs home, and cannot come yet");
                let (due, events) = (self.summons.failed(Instant::now()), self.events.clone());
                tokio::task::spawn_local(async move {
                    sleep_until(due).await;
                    drop(events.send(Event::Summons(what)));
                });
                return;
            }
        }
        self.summons = Summons::default();
        let control = &self.settings.control;
        let command = procfs::command(self.pid).unwrap_or_default();
        let stay = Stay::after(read(control).map(|(stay, _)| stay), since_1970());
        let text = format!("{} {} {what}", stay.until.as_secs(), stay.lasts.as_secs());
        let written = write_whole(&control.with_extension(CAME_HOME_FILE), &format!("{command}\n{what}"))
            .and_then(|()| write_whole(&control.with_extension(STAY_FILE), &text));
        if let Err(error) = written {
            tracing::warn!(%error, "nobody will know why the program came home");
        }
    }

    /// Why a program stays that came home by itself a while ago.
    pub(super) fn stays(&self) -> Option<String> {
        let (stay, what) = read(&self.settings.control)?;
        let now = since_1970();
        let rest = stay.rest(now)?;
        let ago = (stay.lasts - rest).as_secs();
        let rest = rest.as_secs() + 1;
        Some(format!("it came home by itself {ago} s ago, for {what}; it can be moved again in {rest} s"))
    }
}

/// The last stay of the program, and what it came for, as a home warden of it has left it.
fn read(control: &Path) -> Option<(Stay, String)> {
    let text = std::fs::read_to_string(control.with_extension(STAY_FILE)).ok()?;
    let mut words = text.splitn(3, ' ');
    let mut seconds = || words.next()?.parse().ok().map(Duration::from_secs);
    let stay = Stay { until: seconds()?, lasts: seconds()? };
    Some((stay, words.next()?.to_owned()))
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Beside the socket: until when, how long in all, in seconds, and what for.
const STAY_FILE: &str = "stay";

/// After the first return that failed; each time twice as long.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(60);
