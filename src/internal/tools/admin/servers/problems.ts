/**
 * Tells an operator why a server is stuck, and what to do about it. Each rule derives one kind of problem from the
 * server's stored rows (`ServerFacts`), so the diagnosis also works when no process runs the server.
 *
 * A message holds the server's *lock* while its handler works outside a transaction. A *durable action* is a side
 * effect that the server has requested. Such actions queue in its *outbox*, and only the first is a job, so a failing
 * one blocks the rest. A *consumer* is the loop that handles the server's queue.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { JobRows, type StoredJobRow } from "../../../jobs/storage/row.ts"
import type * as Queue from "../../../queue/queue.ts"
import type { MessageKind } from "../../../server/definition/model/model.ts"
import { IndexProblems, readCatalog } from "../../../server/features/indexes/storage.ts"
import { Heads, NextSequences, WaitingActions } from "../../../server/features/outbox/layout.ts"
import { readDeadOfServer } from "../../../server/features/outbox/requeue.ts"
import { actionJobScope } from "../../../server/features/outbox/storage.ts"
import type { Address } from "../../../server/storage/layout/layout.ts"
import type { ServerLock } from "../../../server/storage/rows/header.ts"
import type { LoadFailure } from "../../../server/storage/state/loadFailure.ts"
import { isTime } from "../../../store/table/limits.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { DEAD_CALL_ADVICE } from "../display/deadCalls.ts"
import { plural } from "../display/format.ts"
import { toElementRow } from "../display/tupleSyntax.ts"
import { toOptionalDateTime } from "../display/values.ts"
import { command, join, run, say } from "../display/wording.ts"
import { type ProcessRef, readRegistry, serverRoles } from "../shared/liveness.ts"
import type { ProblemDraft } from "../shared/problem.ts"

/**
 * The lock of a server. `tag` and `kind` describe the message that holds it.
 *
 * @stability unstable
 */
export interface LockInfo {
  /** Identifies this acquisition of the lock, in hexadecimal. */
  readonly token: string
  readonly tag: string
  readonly kind: MessageKind
  /** When the lock was acquired, or renewed because its handler had to run again. */
  readonly acquiredAt: DateTime.Utc
  /** When its `lockTimeout` ends, or `undefined` if there is none. */
  readonly expiresAt: DateTime.Utc | undefined
  /** The message's earlier failed delivery attempts, or `undefined` if it was sent out of band. */
  readonly attempts: number | undefined
  /** The process that acquired the lock, or `undefined` if it is no longer listed. */
  readonly process: ProcessRef | undefined
}

export const readLockInfo = (tx: Attempt, name: string, lock: ServerLock): Effect.Effect<LockInfo> =>
  Effect.map(readRegistry(tx), (registry) => {
    const { attempts, kind, millis, tag, timeoutMillis = Infinity } = lock
    const token = Bytes.toHex(lock.token)
    return {
      token,
      tag: sanitizeText(tag),
      kind,
      acquiredAt: toDateTime(millis),
      expiresAt: isTime(millis + timeoutMillis) ? toDateTime(millis + timeoutMillis) : undefined,
      attempts,
      process: registry.findOwner(token, millis, ...serverRoles(name))
    }
  })

/** The first action of a server's outbox, and the number of actions behind it. */
export interface OutboxSummary {
  readonly tag: string
  readonly id: string
  readonly type: Tuple.Element
  /** `undefined` if the job is missing or damaged. */
  readonly row: StoredJobRow | undefined
  readonly waiting: number
}

/** Returns `undefined` if the outbox is empty. */
export const readOutbox = Effect.fnUntraced(function*(
  tx: Attempt,
  { name, tuid }: Address
): Effect.fn.Return<OutboxSummary | undefined> {
  const head = yield* Heads.in(tx.prefix, [name]).get(tx, [tuid], "snapshot")
  if (head === undefined) return undefined
  const { keys, model } = actionJobScope(tx, name, head.tag)
  const [row, next, [first]] = yield* allReads([
    JobRows.of(keys).get(tx, [head.id], "snapshot"),
    NextSequences.in(tx.prefix, [name]).get(tx, [tuid], "snapshot"),
    WaitingActions.in(tx.prefix, [name]).range(tx, { within: [tuid], limit: 1, snapshot: true })
  ])
  // The waiting actions have consecutive sequence numbers, from `first.key[1]` up to `next - 1`.
  const waiting = next === undefined || first?.key === undefined ? 0 : Math.max(1, next - first.key[1])
  return { ...head, type: model.type, row, waiting }
})

/** A list reads the problems of many servers, so it sorts only a few dead actions of each. */
const MAX_DEAD_ACTIONS_PER_TAG = 20

/** Reads the dead action that the server has requested first, or any of them if it has many. */
export const readDeadAction = Effect.fnUntraced(function*(
  tx: Attempt,
  { name, tuid }: Address
): Effect.fn.Return<ProblemDraft | undefined> {
  const { actions: [first, ...others], isComplete } = yield* readDeadOfServer(tx, name, tuid, MAX_DEAD_ACTIONS_PER_TAG)
  if (first === undefined) return undefined
  const { keys, model } = actionJobScope(tx, name, first.tag)
  const row = yield* JobRows.of(keys).get(tx, [first.id], "snapshot")
  if (row?.state !== "dead") return undefined
  const more = others.length === 0
    ? ""
    : ` The server has ${isComplete ? "" : "at least "}${plural(others.length, "more dead action")}.`
  const requeue = others.length === 0
    ? say`${command("jobs.requeue")} to run the dead action again`
    : say`${command("durableActions.requeueAll", "--tuid TUID")} to run the dead actions again in their order`
  return {
    _tag: "deadActions",
    description: `The durable action "${sanitizeText(first.tag)}" is dead after ${
      plural(row.attempts, "attempt")
    }.${more}`,
    startedAt: toOptionalDateTime(row.endedAt),
    remedy: say`List the server's actions with ${command("servers.durableActions")}. Fix the cause, then use
      ${requeue}. To give an action up, use ${command("jobs.remove")}.`,
    error: sanitizeText(row.error),
    job: { type: toElementRow(model.type), id: toElementRow(first.id) }
  }
})

/**
 * Reads one problem of a server in a secondary index, such as a duplicate key. The result does not name the other
 * server with that key, because the dashboard's user may not be allowed to see it.
 */
export const readIndexProblem = Effect.fnUntraced(function*(tx: Attempt, { name, tuid }: Address) {
  const catalog = (yield* readCatalog(tx, name, "snapshot")).filter(({ isDropping }) => !isDropping)
  const found = yield* allReads(
    catalog.map(({ id }) => IndexProblems.in(tx.prefix, [name, id]).get(tx, [tuid], "snapshot"))
  )
  const index = catalog.find((_, i) => found[i] !== undefined)
  return index && {
    _tag: "unindexed",
    description: `The server has a problem in version ${index.version} of the index "${sanitizeText(index.name)}".`,
    startedAt: undefined,
    remedy: say`${run("indexes.problems")} to see whether the server's key is a duplicate or cannot be computed. Then
      change the server's state or the index function.`,
    error: sanitizeText(found[catalog.indexOf(index)]!.text)
  } satisfies ProblemDraft
})

/** What is stored about a server, as far as it can show a problem. */
export interface ServerFacts {
  readonly nowMillis: number
  readonly olderThanMillis: number
  /** Descriptions of damaged rows. */
  readonly damage: ReadonlyArray<string>
  readonly loadFailure: LoadFailure | undefined
  /** The message at the head of the queue. */
  readonly head:
    | {
      readonly id: string
      readonly item: Queue.Item
      readonly name: string
      readonly sentAt: DateTime.Utc | undefined
    }
    | undefined
  readonly lock: LockInfo | undefined
  /** Whether the server has messages that no live process can handle. */
  readonly isUnattended: boolean
  /** Whether hosts run the server on demand. Otherwise it is a started server, which the application starts itself. */
  readonly hosted: boolean
  readonly outbox: OutboxSummary | undefined
  /** When the earliest timer is due, unless an alarm covers it, whose lateness is a problem of the definition. */
  readonly timerDueAt: DateTime.Utc | undefined
  readonly deadLetters: number
}

/** Returns a problem of one kind, or a falsy value if the server does not have it. */
type Rule = (facts: ServerFacts) => ProblemDraft | false | undefined

const isOld = ({ nowMillis, olderThanMillis }: ServerFacts, time: DateTime.Utc | undefined): boolean =>
  time !== undefined && time.epochMilliseconds <= nowMillis - olderThanMillis

const REPAIR_MESSAGE = say`Otherwise skip the message with ${command("messages.deadLetter")} or
  ${command("messages.remove")}.`

const unloadableState: Rule = ({ loadFailure }) =>
  loadFailure && {
    _tag: "unloadableState",
    description: "The state cannot be loaded or migrated, so no message is handled.",
    startedAt: toDateTime(loadFailure.firstMillis),
    remedy: "Deploy a version that can load the state. A started server must then be started again.",
    error: sanitizeText(loadFailure.error)
  }

const crashing: Rule = ({ head, hosted }) =>
  head !== undefined && head.item.attempts > 0 && {
    _tag: "crashing",
    description: `The ${head.name} has ${plural(head.item.attempts, "failed attempt")} and blocks the queue.`,
    startedAt: head.sentAt,
    remedy: join([
      say`Fix the handler or init, then use ${command("messages.retry")}. ${REPAIR_MESSAGE}`,
      !hosted && "If its restart schedule has ended, also start the server again."
    ]),
    error: head.item.failure && sanitizeText(head.item.failure.stack),
    messageId: head.id
  }

const blocked: Rule = ({ head }) => {
  if (head?.item.failure === undefined) return undefined
  // A crash counts an attempt, and a failure to decode sets `firstSeenMillis`. Any other failure has blocked the
  // message.
  const isCrashingOrUndecodable = head.item.attempts !== 0 || head.item.firstSeenMillis !== undefined
  if (isCrashingOrUndecodable) return undefined
  return {
    _tag: "blocked",
    description: `The ${head.name} is blocked, and holds up the queue. It is retried without using up attempts.`,
    startedAt: head.sentAt,
    remedy: say`Remove the cause that the error names. ${REPAIR_MESSAGE}`,
    error: sanitizeText(head.item.failure.stack),
    messageId: head.id
  }
}

const undecodable: Rule = ({ head }) =>
  head?.item.firstSeenMillis !== undefined && {
    _tag: "undecodable",
    description: `No running version of the application can decode the ${head.name}, which blocks the queue.`,
    startedAt: toDateTime(head.item.firstSeenMillis),
    remedy: say`Deploy the version that sent it. ${REPAIR_MESSAGE}`,
    messageId: head.id
  }

/** Time in which a live consumer breaks an expired lock. */
const LOCK_EXPIRY_GRACE_MILLIS = 1_000

const UNLOCK = say`To break the lock, use ${command("servers.unlock")}. That requeues the message, so its side
  effects can happen again. A priority or info message is dropped instead.`

const abandonedLock: Rule = ({ lock, nowMillis }) => {
  if (lock === undefined) return undefined
  const isExpired = (lock.expiresAt?.epochMilliseconds ?? Infinity) + LOCK_EXPIRY_GRACE_MILLIS < nowMillis
  if (!isExpired && lock.process?.isAlive === true) return undefined
  const owner = lock.process === undefined ? "a process that has ended" : `${lock.process.name}, which is not alive`
  return {
    _tag: "abandonedLock",
    description: `The lock of the message "${lock.tag}" ${isExpired ? "has expired" : `belongs to ${owner}`}.`,
    startedAt: isExpired ? lock.expiresAt : lock.acquiredAt,
    remedy: say`Check with ${command("processes.list")} that a process runs the server. ${UNLOCK}`
  }
}

const longLock: Rule = (facts) =>
  facts.lock !== undefined && isOld(facts, facts.lock.acquiredAt) && {
    _tag: "longLock",
    description: `The locked handler of "${facts.lock.tag}" still holds the lock${
      facts.lock.process === undefined ? "" : `, in ${facts.lock.process.name}`
    }.`,
    startedAt: facts.lock.acquiredAt,
    remedy: say`Check the logs of that process, and set or shorten lockTimeout. ${UNLOCK}`
  }

const noHost: Rule = ({ head, hosted, isUnattended, lock }) =>
  hosted && isUnattended && {
    _tag: "noHost",
    description: "The server has messages, but no live process hosts its definition.",
    startedAt: head?.sentAt ?? lock?.acquiredAt,
    remedy: say`Start a process that provides the definition's layerHost. ${command("processes.list")} shows what
      each process runs.`
  }

const explainBlockingAction = (job: StoredJobRow | undefined) => {
  if (job === undefined) {
    return {
      status: "has a missing or damaged job",
      remedy: say`${run("tenants.check")} to see whether the job is missing or damaged. If it is missing, a worker
        skips the action. If it is damaged, skip the action with ${command("jobs.remove")}.`
    }
  }
  if (job.error !== "") {
    return {
      status: `has failed after ${plural(job.attempts, "attempt")}`,
      remedy: say`Fix the cause, and wait for its next attempt or use ${command("jobs.requeue")}. To skip the action,
        use ${command("jobs.remove")}.`
    }
  }
  if (job.state === "running") {
    return {
      status: "has not ended",
      remedy: say`Find its process with ${command("processes.list")}. To interrupt and skip the action, use
        ${command("jobs.remove")}.`
    }
  }
  return {
    status: "has not started",
    remedy: say`Check with ${command("processes.list")} that a process runs it, and with ${command("jobs.types")}
      that its type is not paused.`
  }
}

const blockedActions: Rule = (facts) => {
  if (facts.outbox === undefined) return undefined
  const { id, row, tag, type, waiting } = facts.outbox
  const dueAt = toOptionalDateTime(row?.scheduledAt)
  const hasFailed = row !== undefined && row.error !== ""
  if (row !== undefined && !hasFailed && !isOld(facts, dueAt)) return undefined
  const { remedy, status } = explainBlockingAction(row)
  const blocked = waiting === 0 ? "" : `, and blocks ${plural(waiting, "later action")}`
  return {
    _tag: "blockedActions",
    description: `The durable action "${sanitizeText(tag)}" ${status}${blocked}.`,
    startedAt: toOptionalDateTime(row?.addedAt),
    remedy,
    ...hasFailed && { error: sanitizeText(row.error) },
    job: { type: toElementRow(type), id: toElementRow(id) }
  }
}

const oldMessage: Rule = (facts) =>
  facts.head !== undefined && isOld(facts, facts.head.sentAt) && {
    _tag: "oldMessage",
    description: `The ${facts.head.name} is still waiting at the head of the queue.`,
    startedAt: facts.head.sentAt,
    remedy: facts.isUnattended
      ? "No live process runs the server. Start one."
      : say`If the server has no other problem, it is too slow or no process has started it. Watch it with
        ${command("servers.queue")}: if the first message changes, the server is running but slow.`,
    messageId: facts.head.id
  }

const lateTimers: Rule = (facts) =>
  isOld(facts, facts.timerDueAt) && {
    _tag: "lateTimers",
    description: "A timer is overdue.",
    startedAt: facts.timerDueAt,
    remedy: say`If the server has no other problem, it is busy or no process runs it. Check with
      ${command("processes.list")} that a process runs the server. If the timer is no longer needed, use
      ${command("servers.cancelTimer")}.`
  }

const deadLetters: Rule = ({ deadLetters: count }) =>
  count > 0 && {
    _tag: "deadLetters",
    description: `The server has ${plural(count, "dead letter")}.`,
    startedAt: undefined,
    remedy: say`Read the causes with ${command("deadLetters.list")}. After a fix,
      ${command("deadLetters.requeueAll")} requeues the casts, and a workflow's call unless its handler may have
      acted. It skips all other calls. ${DEAD_CALL_ADVICE}`
  }

const RULES = [
  unloadableState,
  crashing,
  blocked,
  undecodable,
  abandonedLock,
  longLock,
  noHost,
  blockedActions,
  oldMessage,
  lateTimers,
  deadLetters
]

export const findProblems = (facts: ServerFacts): ReadonlyArray<ProblemDraft> => [
  ...facts.damage.map((error): ProblemDraft => ({
    _tag: "damaged",
    description: `Stored data is damaged: ${error}.`,
    startedAt: undefined,
    remedy: say`${run("tenants.check")} to find all damaged data. To get the data back, restore a backup. To go on
      without it, permanently delete a damaged message with ${command("messages.remove")}, or the whole server with
      ${command("servers.kill")}.`
  })),
  ...RULES.flatMap((rule) => rule(facts) || [])
]
