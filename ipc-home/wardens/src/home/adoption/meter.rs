//! Divides the home warden's CPU time among the adopted processes, by the number of their messages.

use std::time::Duration;

use machine::clock::thread_cpu_time;
use machine::pid::LocalPid;

use super::AdoptionRequest;
use crate::control::{AdoptedUsage, AdoptionOutcome, FAMILY_SLOTS_MAX};

/// The cost so far of each adopted process whose end the guest has not reported.
#[derive(Default)]
pub(in crate::home) struct AdoptionMeter {
    accounts: Vec<Account>,
    /// The warden's CPU time up to which the accounts have been charged.
    charged_until: Duration,
    /// The messages of all processes since then.
    messages: u32,
}

struct Account {
    request: AdoptionRequest,
    cost: Duration,
    calls: u32,
    uncharged_messages: u32,
}

impl AdoptionMeter {
    /// Keeps the warden's earlier work from being charged to the process that it is about to adopt.
    pub(crate) fn prepare(&mut self) {
        if self.accounts.is_empty() {
            self.charge();
        }
    }

    /// Confirms an adoption to the agent, and starts to measure the process.
    pub(crate) fn start(&mut self, request: AdoptionRequest) {
        request.confirm();
        // A guest may fail to report the ends.
        if self.accounts.len() < 2 * usize::from(FAMILY_SLOTS_MAX) {
            self.accounts.push(Account {
                request,
                cost: Duration::ZERO,
                calls: 0,
                uncharged_messages: ADOPTION_WEIGHT,
            });
            self.messages = self.messages.saturating_add(ADOPTION_WEIGHT);
        }
    }

    pub(crate) fn count_message(&mut self, pid: Option<LocalPid>, is_call: bool) {
        self.messages = self.messages.saturating_add(1);
        if let Some(account) = self.accounts.iter_mut().find(|account| Some(account.request.pid) == pid) {
            account.uncharged_messages = account.uncharged_messages.saturating_add(1);
            account.calls = account.calls.saturating_add(is_call.into());
        }
    }

    /// Charges the CPU time since the last call to the processes that have sent messages meanwhile.
    fn charge(&mut self) {
        let now = thread_cpu_time();
        let spent = now.saturating_sub(std::mem::replace(&mut self.charged_until, now));
        let per_message = spent / std::mem::take(&mut self.messages).max(1);
        for account in &mut self.accounts {
            account.cost += per_message * std::mem::take(&mut account.uncharged_messages);
        }
    }

    /// Reports the usage of a process to the agent, given the guest's figures for its CPU time and peak memory.
    pub(crate) fn end(&mut self, pid: LocalPid, at_guest: Option<(u64, u64)>) {
        self.charge();
        for Account { request, cost, calls, .. } in
            self.accounts.extract_if(.., |account| account.request.pid == pid)
        {
            let Some((cpu_us, peak_kib)) = at_guest else { continue };
            let (peak_bytes, home_cpu_us) =
                (peak_kib.saturating_mul(1024), u64::try_from(cost.as_micros()).unwrap_or(u64::MAX));
            request.end(AdoptionOutcome::Finished(AdoptedUsage { cpu_us, peak_bytes, home_cpu_us, calls }));
        }
    }

    pub(super) fn end_all(&mut self, outcome: AdoptionOutcome) {
        self.accounts.drain(..).for_each(|account| account.request.end(outcome));
    }
}

/// The number of messages that cost about as much as an adoption.
const ADOPTION_WEIGHT: u32 = 40;
