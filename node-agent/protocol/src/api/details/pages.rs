//! Fetches the tasks that match a query one reply at a time, because a few jobs can have millions of them.

use machine::exit::Failure;

use super::{DetailsCursor, DetailsQuery, QUERIED_JOBS_MAX, TaskDetails};
use crate::api::job_client::JobClient;
use crate::api::jobs::JobRequest;

/// A query, and the place that it has reached.
#[derive(Debug)]
pub struct DetailsPages {
    /// The query without its jobs.
    query: DetailsQuery,
    /// The jobs that the query names, of which one request holds only some.
    jobs: Vec<(u64, Option<u32>)>,
    /// The next request's offset in `jobs` and its cursor, or `None` after the last reply.
    next: Option<(usize, DetailsCursor)>,
}

impl DetailsPages {
    /// Starts a query, which may name any number of jobs.
    #[must_use]
    pub fn new(mut query: DetailsQuery) -> DetailsPages {
        let mut jobs = std::mem::take(&mut query.jobs);
        jobs.sort_unstable();
        jobs.dedup();
        DetailsPages { next: Some((0, query.start)), query, jobs }
    }

    /// Returns the next tasks, which may be none although more follow. Returns `None` after the last ones.
    ///
    /// # Errors
    /// Fails like [`JobClient::request`].
    pub async fn fetch(&mut self, agent: &mut JobClient) -> Result<Option<Vec<TaskDetails>>, Failure> {
        let Some((offset, start)) = self.next else { return Ok(None) };
        let end = self.jobs.len().min(offset + QUERIED_JOBS_MAX);
        let query = DetailsQuery { jobs: self.jobs[offset..end].to_vec(), start, ..self.query.clone() };
        let (rows, next): (_, Option<DetailsCursor>) =
            agent.request(&JobRequest::Details(query)).await?.content()?;
        let next_jobs = (end < self.jobs.len()).then_some((end, self.query.start));
        self.next = next.map(|cursor| (offset, cursor)).or(next_jobs);
        Ok(Some(rows))
    }
}
