//! Runs lookups that may hang on threads of their own, and caches their answers.
//!
//! A lookup cannot be cancelled. There is at most one thread for each key, and callers stop waiting for it after
//! [`LOOKUP_TIMEOUT`]. They then get the previous answer, however old it is.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A lookup has failed or has not finished, and there is no earlier answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the name service for users and groups (NSS) does not answer")]
pub struct NoAnswer;

/// One pass over the caches, which records whether repeating it soon could give newer answers.
#[derive(Default)]
pub(super) struct Query {
    is_pending: bool,
}

/// Evaluates `read` with the answers that are already there.
pub(super) fn query_now<T>(read: impl FnOnce(&mut Query) -> T) -> T {
    read(&mut Query::default())
}

/// Repeats `read` until all its answers are current or overdue.
pub(super) fn query_blocking<T>(read: impl Fn(&mut Query) -> T) -> T {
    let started = Instant::now();
    loop {
        match poll(&read, started) {
            Ok(result) => return result,
            Err(pause) => thread::sleep(pause),
        }
    }
}

/// Like [`query_blocking`], without blocking the thread.
pub(super) async fn query_async<T>(read: impl Fn(&mut Query) -> T) -> T {
    let started = Instant::now();
    loop {
        let pause = match poll(&read, started) {
            Ok(result) => return result,
            Err(pause) => pause,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns the final result of `read`, or the time to wait before the next try.
fn poll<T>(read: &impl Fn(&mut Query) -> T, started: Instant) -> Result<T, Duration> {
    let mut query = Query::default();
    let (result, waited) = (read(&mut query), started.elapsed());
    if query.is_pending && waited < LOOKUP_TIMEOUT { Err(POLL_INTERVAL_MIN + waited / 4) } else { Ok(result) }
}

/// The answers of one kind of lookup.
pub(super) struct Cache<K, V> {
    look_up: fn(K) -> Result<V, NoAnswer>,
    state: Mutex<State<K, V>>,
}

struct State<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    threads: usize,
}

struct Entry<V> {
    answer: Option<V>,
    status: Status,
}

#[derive(Clone, Copy)]
enum Status {
    Running { since: Instant },
    Finished { valid_until: Instant },
}

impl<K, V> Cache<K, V> {
    pub(super) const fn new(look_up: fn(K) -> Result<V, NoAnswer>) -> Cache<K, V> {
        Cache { look_up, state: Mutex::new(State { entries: BTreeMap::new(), threads: 0 }) }
    }
}

impl<K: Clone + Ord + Send + 'static, V: Clone + Send + 'static> Cache<K, V> {
    /// Returns the latest answer without waiting, and starts a lookup if that answer is missing or has expired.
    pub(super) fn get(&'static self, query: &mut Query, key: &K) -> Result<V, NoAnswer> {
        let mut state = self.state.lock();
        query.is_pending |= match state.entries.get(key).map(|entry| entry.status) {
            Some(Status::Running { since }) => since.elapsed() < LOOKUP_TIMEOUT,
            Some(Status::Finished { valid_until }) if Instant::now() < valid_until => false,
            _ => state.threads >= THREADS_MAX || self.start(&mut state, key),
        };
        state.entries.get(key).and_then(|entry| entry.answer.clone()).ok_or(NoAnswer)
    }

    /// Starts a lookup. Returns false if no thread can be created.
    fn start(&'static self, state: &mut State<K, V>, key: &K) -> bool {
        if state.entries.len() >= ENTRIES_MAX {
            state.entries.retain(|_, entry| matches!(entry.status, Status::Running { .. }));
        }
        let (now, own_key) = (Instant::now(), key.clone());
        let is_started = thread::Builder::new().name("nss".into()).spawn(move || self.run(own_key)).is_ok();
        state.threads += usize::from(is_started);
        let status = match is_started {
            true => Status::Running { since: now },
            false => Status::Finished { valid_until: now + RETRY_DELAY },
        };
        state.entries.entry(key.clone()).or_insert(Entry { answer: None, status }).status = status;
        is_started
    }

    fn run(&self, key: K) {
        let answer = (self.look_up)(key.clone()).ok();
        let valid_until = Instant::now() + if answer.is_some() { ANSWER_LIFETIME } else { RETRY_DELAY };
        let mut state = self.state.lock();
        state.threads -= 1;
        if let Some(entry) = state.entries.get_mut(&key) {
            entry.answer = answer.or(entry.answer.take());
            entry.status = Status::Finished { valid_until };
        }
    }
}

/// Maximum time that a caller waits for the name service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a change of a user or a group is noticed.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_secs(1);

const POLL_INTERVAL_MIN: Duration = Duration::from_micros(200);

/// Maximum number of concurrent lookups of one kind.
const THREADS_MAX: usize = 16;

/// Maximum number of answers of one kind. A user with subordinate UIDs can ask about many more.
const ENTRIES_MAX: usize = 16_384;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn expire<V>(cache: &Cache<u32, V>, key: u32) {
        cache.state.lock().entries.get_mut(&key).unwrap().status =
            Status::Finished { valid_until: Instant::now() };
    }

    #[test]
    fn a_hanging_lookup_holds_one_thread_and_delays_no_other_key() {
        static SERVER: Mutex<()> = Mutex::new(());
        static CACHE: Cache<u32, u32> = Cache::new(|key| {
            drop((key > 0).then(|| SERVER.lock()));
            Ok(key)
        });
        let _hanging = SERVER.lock();
        assert_eq!(query_blocking(|query| CACHE.get(query, &1)), Err(NoAnswer));
        assert_eq!(query_now(|query| CACHE.get(query, &1)), Err(NoAnswer));
        assert_eq!(query_blocking(|query| CACHE.get(query, &0)), Ok(0));
        assert_eq!(CACHE.state.lock().threads, 1);
        assert!((2..100).all(|key| query_now(|query| CACHE.get(query, &key)).is_err()));
        assert_eq!(CACHE.state.lock().threads, THREADS_MAX);
    }

    #[test]
    fn an_answer_is_reused_until_it_expires_and_outlasts_a_failure() {
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        static CACHE: Cache<u32, usize> = Cache::new(|_| match LOOKUPS.fetch_add(1, Ordering::SeqCst) {
            1 => Err(NoAnswer),
            number => Ok(number),
        });
        let get = || query_blocking(|query| CACHE.get(query, &7));
        assert_eq!([get(), get()], [Ok(0); 2]);
        expire(&CACHE, 7);
        assert_eq!(get(), Ok(0));
        expire(&CACHE, 7);
        assert_eq!(get(), Ok(2));
    }
}
