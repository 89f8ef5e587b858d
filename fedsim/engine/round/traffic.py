"""Count the bytes of a round: decide who received and who sent a message, and add up the sizes from the account.

A reply counts if the client sent it, also if it was lost, late, surplus, too stale or not finite. A client that crashed
or dropped out sent nothing.
"""

from __future__ import annotations

import numpy as np

from fedsim.clients.update_validation import NO_EXAMPLES
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.buffered.arrival_schedule import ServerStep
from fedsim.participation.buffered.simulator import AsyncParticipationSimulator
from fedsim.participation.message_account import MessageAccount, RoundMessages
from fedsim.participation.simulator import ParticipationSimulator, RoundAttendance
from fedsim.server.base import RoundResult

FAILURES_AFTER_SENDING = ("message_loss", "non-finite", NO_EXAMPLES)


def record_traffic(
    environment: ParticipationSimulator, outcome: RoundResult
) -> tuple[dict[str, float], tuple[Ids, Vector]]:
    """Add a round to the account. Return its `bytes_down` and `bytes_up`, and each upload's sender and size."""
    round = outcome.cohort.round
    account = environment.account
    messages = outcome.messages
    patch_rank = sum(report.patch_rank for report in outcome.reports.values())
    if messages is None:
        nobody = np.zeros(0, np.int64)
        account.record_round(nobody, nobody, patch_rank)
        return {"bytes_down": 0.0, "bytes_up": 0.0}, (nobody, np.zeros(0))
    attendance = environment.compute_round_attendance(round)
    if isinstance(environment, AsyncParticipationSimulator):
        receivers = attendance.scheduled
        senders, uploads = _count_job_uploads(account, environment.cursor.move_to_server_step(round), outcome, messages)
    else:
        receivers, senders = _find_receivers_and_senders(attendance, outcome)
        uploads = account.count_upload_bytes(round, senders, messages, account.find_first_uploads(senders))
    uploaded = uploads.sum()
    sizes = uploads.astype(np.float64)
    # Custom training may send a different number of scalars than it announced.
    if lengths := [len(scalars) for reply in outcome.replies for scalars in reply.scalars]:
        mean = account.count_compressed_bytes(np.array(lengths)).mean()
        uploaded = np.rint(mean * len(uploads))
        sizes[:] = mean
    downloaded = account.count_download_bytes(round, receivers, messages).sum()
    # Clients that a selector only asked have downloaded the model too.
    for question in attendance.questions:
        downloaded += question.bytes_down[~np.isin(question.clients, receivers)].sum()
        receivers = np.union1d(receivers, question.clients)
    account.record_round(receivers, outcome.cohort.clients, patch_rank)
    environment.record_next_downloads(round + 1)
    return {"bytes_down": float(downloaded), "bytes_up": float(uploaded)}, (senders, sizes)


def _find_receivers_and_senders(attendance: RoundAttendance, outcome: RoundResult) -> tuple[Ids, Ids]:
    accepted = outcome.cohort.clients
    if len(accepted) == len(attendance.scheduled):
        return accepted, accepted
    # Absent clients that train offline can fail too. A Flower strategy may leave available clients out.
    participants = set(attendance.participants.tolist())
    failures = [failure for failure in outcome.failures if failure.client in participants]
    unusable = [failure.client for failure in failures if failure.kind in FAILURES_AFTER_SENDING]
    crashed = [failure.client for failure in failures if failure.kind not in FAILURES_AFTER_SENDING]
    discarded = np.setdiff1d(attendance.scheduled, attendance.participants, assume_unique=True)
    senders = np.unique(np.concatenate([accepted, discarded, np.array(unusable, np.int64)]))
    receivers = np.union1d(senders, np.array(crashed, np.int64))
    return receivers, senders if attendance.dropped_out is None else np.setdiff1d(senders, attendance.dropped_out)


def _count_job_uploads(
    account: MessageAccount, step: ServerStep, outcome: RoundResult, messages: RoundMessages
) -> tuple[Ids, Ids]:
    """Return the sender and the size of each upload that ended since the buffered server's previous step."""
    accepted = {number for reply in outcome.replies for number in reply.jobs}
    failures = (failure for reply in outcome.replies for failure in reply.failures)
    unusable = {failure.client for failure in failures if failure.kind in FAILURES_AFTER_SENDING}
    jobs = [job for job in step.arrived if job.number in accepted or job.client in unusable]
    jobs += [job for job in step.dropped if job.loss != "crash"]
    jobs.sort()  # By number, which is the order of each client's jobs.
    clients = np.array([job.client for job in jobs], np.int64)
    is_first = account.find_first_uploads(clients)
    if account.first_sent_whole:
        for position, job in enumerate(jobs):
            if job.number in accepted:
                is_first[position + 1 :] &= clients[position + 1 :] != job.client
    if not account.find_masks:
        return clients, account.count_upload_bytes(step.number, clients, messages, is_first)
    sizes = (
        account.count_upload_bytes(job.version + 1, np.array([job.client]), messages, bool(first)).item()
        for job, first in zip(jobs, is_first, strict=True)
    )
    return clients, np.fromiter(sizes, np.int64)
