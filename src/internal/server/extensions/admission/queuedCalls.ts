/**
 * Stops counting the calls that put no load on a host against the limits of admission.
 *
 * Admission limits the unanswered calls of a process: for each server, and for all hosts of a definition together. A
 * sent call holds a `Ticket`, which counts against these limits. But a call that waits for a deferred reply, a lock, a
 * crashing server or an absent host keeps no host busy. Enough calls to locked servers would use up the hosts' limit,
 * and calls to healthy servers would fail with `Overloaded` while the hosts are idle.
 *
 * A periodic _review_ therefore reads the queues of some servers, and releases the tickets of such calls. A
 * `ServerLine` has this process's calls to one server, and a `LineGroup` has the lines of one definition.
 *
 * Owner: one fiber for each `Admission`, which runs only while calls wait for admission.
 *
 * 1. A call that has left its queue counts against no limit.
 * 2. A call that is stuck in its queue, behind a lock or a message that has failed, counts only against the limit of
 *    its server. So does an ordinary call behind a message that may lock, which can wait long for the host's `maxLocked`.
 * 3. A review reads a few servers, and more only while that finds such calls. Its cost therefore does not depend on the
 *    number of calls that an overloaded process rejects.
 * 4. A review reads only servers whose tickets may keep a call waiting. Other servers have nothing to release, so by (3)
 *    they would keep the review slow although many calls are stuck.
 * 5. A review reads more servers only while the hosts seem idle. In an overload, even short locks last long. Releasing all
 *    calls behind them would admit more calls, and make the locks longer still.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { allReads } from "../../../base/runtime/eager.ts"
import { SHARED_CLASSES } from "../../../base/scheduling/workClass.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { Definition } from "../../definition/model/model.ts"
import * as Header from "../../storage/rows/header.ts"
import type { HostLoad } from "./hostLoad.ts"
import type { LineGroup, ServerLine } from "./serverLine.ts"

/** Time between two reviews. It doubles while they find nothing. */
const MIN_DELAY_MILLIS = 25
const MAX_DELAY_MILLIS = 200

/** Time for which a call is queued before its server is read. Most calls are answered sooner. */
const MIN_AGE_MILLIS = 25

/** Number of servers that a review reads. It grows by the factor while most of them have calls to release. */
const FEW_SERVERS = 8
const MANY_SERVERS = 256
const SAMPLE_GROWTH_FACTOR = 4

/** Time of a review's read from which the store counts as busy. */
const SLOW_READ_MILLIS = 100

/** Reviews the queued calls until no call waits for admission. */
export const reviewWhileContended = Effect.fnUntraced(function*(group: LineGroup) {
  let delayMillis = MIN_DELAY_MILLIS
  let sampleSize = FEW_SERVERS
  while (group.waitingCount > 0) {
    releaseWithoutReading(group)
    const lines = takeSample(group, sampleSize)
    if (lines.length > 0) {
      const startMillis = group.process.now()
      const releasingCount = yield* releaseFromStoredQueues(group, lines)
      const speedsUp = releasingCount > lines.length / 2 && seemIdle(group.hosts, group.process.now() - startMillis)
      // If the hosts have answered nothing for a while, let a trial call through, to learn whether they are really
      // busy.
      for (const host of group.hosts) {
        for (const workClass of SHARED_CLASSES) host.probeIfStalled(workClass)
      }
      sampleSize = speedsUp ? Math.min(MANY_SERVERS, SAMPLE_GROWTH_FACTOR * sampleSize) : FEW_SERVERS
      delayMillis = speedsUp ? MIN_DELAY_MILLIS : Math.min(MAX_DELAY_MILLIS, 2 * delayMillis)
    }
    yield* Effect.sleep(delayMillis)
  }
})

/**
 * A short silence of the hosts counts only if the store is fast, and neither the limit of ordinary calls nor that of calls
 * that may lock has had an answer. A long silence counts by itself, because a store can be slow for its distance, and stuck
 * calls can fill just one of the two limits.
 */
const seemIdle = (hosts: ReadonlyArray<HostLoad>, readMillis: number): boolean =>
  (readMillis < SLOW_READ_MILLIS && hosts.every((host) => host.isStalled)) || hosts.some((host) => host.isBlocked)

/** Stops counting the calls whose callers have left. Without reviews, nothing would notice that they were handled. */
export const releaseAbandoned = (group: LineGroup): void => {
  for (const line of Array.from(group.queuedLines)) {
    for (const ticket of line.queued.values) if (ticket.isAbandoned) ticket.release()
  }
}

/**
 * Takes a call off the hosts' limit (`releaseHost`) if answers to other calls show that it does not wait for a busy
 * host (`isPassedOver`), for example because its host has answered a later call. `isAbandoned` means that the caller
 * has left.
 */
const releaseWithoutReading = (group: LineGroup): void => {
  for (const line of Array.from(group.queuedLines)) {
    for (const ticket of line.queued.values) {
      if (ticket.countsForHost && ticket.isPassedOver) ticket.releaseHost()
      // Such a ticket limits nothing, and their number would grow for as long as a host is absent.
      if (ticket.isAbandoned && !ticket.countsForHost && !line.hasWaiters) ticket.release()
    }
  }
}

/**
 * Returns lines whose queued calls may be keeping other calls from being admitted, and moves them to the back, so that
 * they are chosen round-robin.
 */
const takeSample = ({ process, queuedLines }: LineGroup, size: number): ReadonlyArray<ServerLine> => {
  const latestMillis = process.now() - MIN_AGE_MILLIS
  const lines: Array<ServerLine> = []
  for (const line of queuedLines) {
    if (lines.length === size) break
    const mayBlockOthers = line.queued.values.some((ticket) => ticket.countsForHost || line.hasWaitersBehind(ticket))
    if (mayBlockOthers && line.queued.first!.queued!.millis <= latestMillis) lines.push(line)
  }
  for (const line of lines) {
    queuedLines.delete(line)
    queuedLines.add(line)
  }
  return lines
}

const mayLock = (definition: Definition, item: Queue.Item): boolean => {
  const envelope = Envelopes.decode(item.message)
  return Result.isSuccess(envelope) && definition.messages.get(envelope.success.tag)?.locks === true
}

const readServer = (tx: Attempt, definition: Definition, { keys }: ServerLine) =>
  Effect.map(
    allReads([Queue.length(tx, keys), tx.get(keys.header, "snapshot"), Queue.peek(tx, keys, 1)]),
    ([length, header, [head]]) => ({
      length,
      isStuck: Header.tryDecode(header)?.lock !== undefined || (head?.attempts ?? 0) > 0,
      isLockNext: head !== undefined && mayLock(definition, head)
    })
  )

/**
 * Reads the servers' queues, releases tickets by (1) and (2), and returns the number of servers that had any to
 * release.
 */
const releaseFromStoredQueues = Effect.fnUntraced(function*(
  { definition, tenant }: LineGroup,
  lines: ReadonlyArray<ServerLine>
) {
  // Only these calls are certain to be in the snapshot that is read.
  const ticketsOfLines = lines.map((line) => line.queued.values)
  const read = (tx: Attempt) => allReads(lines.map((line) => readServer(tx, definition, line)))
  // The calls themselves report a store that fails.
  const servers = yield* Effect.orElseSucceed(
    runTransaction(tenant, read, { maxAttempts: 1, workClass: "delivery" }),
    () => []
  )
  let releasingCount = 0
  for (const [index, { isLockNext, isStuck, length }] of servers.entries()) {
    const tickets = ticketsOfLines[index]!
    // If the queue has fewer messages than this process has tickets, the oldest calls have left it.
    const dequeuedCount = Math.max(0, tickets.length - length)
    const dequeued = tickets.slice(0, dequeuedCount).filter((ticket) => !ticket.isReleased)
    const stuck = tickets.filter((ticket) => ticket.countsForHost && (isStuck || (isLockNext && !ticket.locks)))
    if (dequeued.length + stuck.length > 0) releasingCount++
    for (const ticket of dequeued) ticket.onDequeued()
    for (const ticket of stuck) ticket.releaseHost()
    if (!isStuck) tickets.forEach((ticket) => ticket.onStillQueued())
  }
  return releasingCount
})
