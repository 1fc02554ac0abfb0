//! Commands of users: a job is submitted, or stopped. A job is also stopped if too many of its tasks failed, or if another node reports a
//! stop.
//!
//! Always true:
//! - a submit is acknowledged when the record and the blobs are on two nodes besides this one, or on all other custodians where
//!   there are fewer (decision 0003);
//! - of two causes of a stop the greater one stays, also across a restart; this node knows of the stops that it confirms.
//!
//! Elsewhere: waiting for copies is `swarm::copies`; ending the tasks is `arbiter`.

use core::time::Duration;

use super::{BlobsState, Change, Job, Jobs};
use crate::placement::Key;
use crate::planted::PlantedBug;
use crate::swarm::{Context, Next, PendingCommand};
use crate::{JobId, JobSpec, Message, NodeId, Notice, Refusal, SignedJob, StateChange, StopCause, VerifyError};

/// How long a submit waits after the last sign that another node copies the job's blobs.
const SUBMIT_MAX: Duration = Duration::from_secs(60);
/// Time limit of a cancel.
const CANCEL_MAX: Duration = Duration::from_secs(10);

impl Jobs {
    // ---- submits

    pub(crate) fn on_submit(&mut self, cx: &mut Context, token: u64, signed: SignedJob) {
        let job = signed.id();
        if self.has_expired(job) {
            // It grew from a job whose last task ran once more.
            return cx.out.notify.push(Notice::Done { token, result: Ok(()) });
        }
        match self.check_submit(cx, &signed) {
            Err(refusal) => return cx.out.notify.push(Notice::Done { token, result: Err(refusal) }),
            Ok(spec) if !self.jobs.contains_key(&job) => self.take_up_job(cx, signed, spec, true),
            // It may be shelved, and is published once more.
            Ok(_) => self.load(job, signed),
        }
        self.submits.push(PendingCommand::new(token, job, cx.now, cx.now + SUBMIT_MAX));
        self.advance_submits(cx);
    }

    /// Refuses a job of this node's user that is invalid, or for which this node has no memory.
    fn check_submit(&self, cx: &Context, signed: &SignedJob) -> Result<JobSpec, Refusal> {
        let invalid = |error: VerifyError| Refusal::Invalid(error.to_string());
        let spec = signed.read().map_err(invalid)?;
        if spec.submitter != cx.me() {
            signed.verify().map_err(invalid)?; // all others were signed by this process
        }
        if cx.record().draining {
            return Err(Refusal::Draining);
        }
        if !self.jobs.contains_key(&signed.id()) {
            cx.check_speakers(spec.version)?;
            self.check_room(signed, &spec)?;
        }
        Ok(spec)
    }

    pub(crate) fn on_publish(&mut self, cx: &mut Context, from: NodeId, signed: SignedJob) {
        if self.reply_if_expired(cx, from, signed.id()) {
            return;
        }
        let Some(id) = self.accept_job(cx, signed) else { return };
        self.note_copy(from, (id, None, true));
        let Some(job) = self.jobs.get_mut(&id) else { return };
        match job.blobs {
            BlobsState::Held => return cx.send(from, Message::Published(id)),
            BlobsState::Fetching => cx.send(from, Message::Fetching(id)),
            BlobsState::Unknown => {}
        }
        if !job.custodians.contains(&cx.me()) {
            // The submitter sees other members than this node. Doing what it asks costs little and cannot hurt.
            job.custodians.push(cx.me());
        }
        self.publishers.entry(id).or_default().insert(from);
        self.want_job_blobs(cx, id, vec![from]);
    }

    pub(crate) fn on_published(&mut self, cx: &mut Context, from: NodeId, job: JobId) {
        self.note_copy(from, (job, None, true));
        PendingCommand::confirm(&mut self.submits, &job, from);
        self.advance_submits(cx);
    }

    /// Another node copies the job's blobs, which may take long.
    pub(crate) fn on_fetching(&mut self, cx: &Context, job: JobId) {
        let submits = self.submits.iter_mut().filter(|submit| submit.about == job);
        submits.for_each(|submit| submit.extend(cx.now + SUBMIT_MAX));
    }

    /// Existing and needed copies of a job whose submit is not acknowledged yet.
    pub(crate) fn submit_copies(&self, job: JobId) -> Option<(u32, u32)> {
        let (have, need) = self.submits.iter().find(|submit| submit.about == job)?.copies();
        Some((have as u32, need as u32))
    }

    pub(super) fn advance_submits(&mut self, cx: &mut Context) {
        for mut submit in core::mem::take(&mut self.submits) {
            let (token, job) = (submit.token, submit.about);
            let mut wanted = cx.copies_of(Key::of_job(job));
            if cx.has_bug(PlantedBug::AcknowledgesAlone) {
                wanted.0 = 0;
            }
            match submit.advance(cx.now, wanted) {
                Next::Answer(result) => cx.out.notify.push(Notice::Done { token, result }),
                Next::Ask(others) => {
                    let signed = self.jobs.get(&job).and_then(|job| job.signed.as_ref());
                    for (other, signed) in others.into_iter().filter_map(|other| Some((other, signed?))) {
                        cx.send_before_sync(other, Message::Publish(signed.clone()));
                    }
                    self.submits.push(submit);
                }
            }
        }
    }

    // ---- stops

    pub(crate) fn on_cancel(&mut self, cx: &mut Context, token: u64, job: JobId) {
        self.cancels.push(PendingCommand::new(token, job, cx.now, cx.now + CANCEL_MAX));
        self.apply_stop(cx, job, StopCause::Cancelled);
    }

    pub(crate) fn advance_cancels(&mut self, cx: &mut Context) {
        for mut cancel in core::mem::take(&mut self.cancels) {
            let (token, job) = (cancel.token, cancel.about);
            let (mut need, others) = cx.copies_of(Key::of_job(job));
            let is_unknown = !self.jobs.contains_key(&job);
            if is_unknown {
                // The user may ask here again: this node has to know of the job, too.
                need = usize::MAX;
                others.iter().for_each(|other| _ = self.pull_granted_job(cx, job, *other));
            }
            let is_lost = is_unknown && others.is_empty();
            let result = match cancel.advance(cx.now, (need, others)) {
                _ if is_lost => Err(Refusal::Unknown),
                Next::Answer(Err(Refusal::TooFewCopies { have: 0, .. })) => Err(Refusal::Unknown),
                Next::Answer(Err(_)) if is_unknown => Ok(()), // there is no room for it here
                Next::Answer(result) => result,
                Next::Ask(others) => {
                    for other in others {
                        cx.send(other, Message::Stop { job, cause: StopCause::Cancelled });
                    }
                    self.cancels.push(cancel);
                    continue;
                }
            };
            cx.out.notify.push(Notice::Done { token, result });
        }
    }

    /// An arbiter that does not know of the stop would grant the job's tasks again and again.
    pub(crate) fn tell_stop(&self, cx: &mut Context, to: NodeId, job: JobId) {
        if let Some(cause) = self.get(job).and_then(|job| job.stop) {
            cx.send(to, Message::Stop { job, cause });
        }
    }

    pub(crate) fn on_stopped(&mut self, cx: &mut Context, from: NodeId, job: JobId) {
        PendingCommand::confirm(&mut self.cancels, &job, from);
        self.advance_cancels(cx);
    }

    /// Notes that a job is stopped, and forwards that the first time.
    pub(crate) fn apply_stop(&mut self, cx: &mut Context, id: JobId, cause: StopCause) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.stop < Some(cause)) else { return };
        job.stop = Some(cause);
        job.known_by.clear();
        cx.out.happened.push(StateChange::JobStopped { job: id, cause });
        let passes_on = job.custodians.contains(&cx.me());
        self.persist_notes(cx, id);
        for peer in cx.linked().into_iter().filter(|_| passes_on) {
            cx.send(peer, Message::Stop { job: id, cause });
        }
        if !cx.has_bug(PlantedBug::GrantsStopped) {
            self.changes.push(Change::Stopped(id));
        }
        if cause == StopCause::Cancelled {
            // Its user does not know a successor that was made just before.
            let is_next = |job: &&Job| job.spec.options.grown.as_ref().is_some_and(|grown| grown.from == id);
            let next: Vec<_> = self.jobs.values().filter(is_next).map(|job| job.id).collect();
            next.into_iter().for_each(|next| self.apply_stop(cx, next, cause));
        }
    }
}
