/**
 * Looking at what a tenant holds, and putting it in order, without the definitions of its servers and jobs: what the
 * command line and the dashboard stand on, and what a program can use that is an operator's.
 *
 * All looks are transaction effects by snapshot: run them with `Tenant.transact`, beside whatever else runs on the store.
 * They conflict with nobody, read a bounded part, and give plain data that JSON can say. Lists come in pages, whose `next`
 * is the `after` of the following one; `allServers`, `allJobs` and the like are streams over them. Times are milliseconds
 * since 1970. Texts come from the store: whoever shows them escapes them.
 *
 * A server is addressed by the name of its definition and its tuid: `Admin.servers.get("Cart", ["ada"])`.
 *
 * Programs that start or host servers, work on jobs or send redacted values store a record of their definition: which messages
 * there are, whether servers are hosted, what of states, payloads and data is redacted (`Schema.Redacted`). With it values
 * are shown without what is redacted, and servers can be woken. Without it values are hidden, unless `values` asks for
 * them, and what must wake a server fails with `DefinitionUnknown`.
 *
 * What is changed here is changed in one transaction with all that belongs to it, as the server or its host would do it. It
 * counts at once for the processes that run.
 *
 * A name that does not exist is an error, for reads and filters too: `NameNotFound` for a definition, a job type, a timer or a
 * tenant, and `ServerNotFound`, `DeadLetterNotFound`, `JobNotFound` or `ScheduleNotFound` for the others. The error's
 * `suggestions` has the closest existing names, and nothing is created or changed.
 *
 * @since 0.1.0
 */
import type * as Effect from "effect/Effect"
import type * as Option from "effect/Option"
import * as Result from "effect/Result"
import type * as Stream from "effect/Stream"
import type { Backend } from "./Backend.ts"
import type { BackendError } from "./BackendError.ts"
import type { DeadLetterNotFound } from "./DgenQueue.ts"
import type { Page } from "./internal/encoding/page.ts"
import type { InvalidId, JobNotFound, ScheduleNotFound } from "./internal/jobs/definition/errors.ts"
import type { State } from "./internal/jobs/definition/layout.ts"
import type { DurableTag } from "./internal/server/definition/durable.ts"
import type { ActionPayload, HasServerTypes } from "./internal/server/definition/protocol.ts"
import * as OutboxAdmin from "./internal/server/outbox/admin.ts"
import type { CheckProgress, Finding } from "./internal/tools/admin/check/finding.ts"
import * as TenantCheck from "./internal/tools/admin/check/tenant.ts"
import type {
  DefinitionUnknown,
  InvalidMessage,
  JobTypeLookupError,
  NameNotFound,
  ServerLookupError
} from "./internal/tools/admin/errors.ts"
import { InvalidOption } from "./internal/tools/admin/errors.ts"
import * as JobAdmin from "./internal/tools/admin/jobs.ts"
import type { ListOptions } from "./internal/tools/admin/pagination.ts"
import type { ScanPage } from "./internal/tools/admin/scan.ts"
import * as ServerAdmin from "./internal/tools/admin/serverAdmin.ts"
import * as ServerDetail from "./internal/tools/admin/serverDetail.ts"
import * as ServerList from "./internal/tools/admin/serverList.ts"
import * as Statistics from "./internal/tools/admin/stats.ts"
import * as Tenants from "./internal/tools/admin/tenants.ts"
import * as TupleSyntax from "./internal/tools/admin/tupleSyntax.ts"
import type { Tenant } from "./Tenant.ts"
import type { Transaction } from "./Transaction.ts"
import type * as Tuple from "./Tuple.ts"

export { InvalidOption } from "./internal/diagnostics/invalidOption.ts"
export type { Page } from "./internal/encoding/page.ts"
export { ScheduleNotFound } from "./internal/jobs/definition/errors.ts"
export type { DurableAction, DurableCounts, DurableListOptions, DurableState } from "./internal/server/outbox/admin.ts"
export type { CheckProgress, Finding } from "./internal/tools/admin/check/finding.ts"
export {
  DefinitionUnknown,
  InvalidMessage,
  NameNotFound,
  ServerNotFound
} from "./internal/tools/admin/errors.ts"
export type {
  BulkJobOptions,
  ElementRow,
  JobListOptions,
  JobRow,
  JobTypeRow,
  ScheduleRow
} from "./internal/tools/admin/jobs.ts"
export type { ListOptions } from "./internal/tools/admin/pagination.ts"
export type { ScanPage } from "./internal/tools/admin/scan.ts"
export type { CastOptions } from "./internal/tools/admin/serverAdmin.ts"
export type {
  DeadLetterRow,
  DefinitionInfo,
  IdempotencyKeyRow,
  ReadOptions,
  MessageRow,
  PageOptions,
  ServerDetail,
  TimerRow
} from "./internal/tools/admin/serverDetail.ts"
export type { LockInfo, ServerListOptions, ServerRow } from "./internal/tools/admin/serverList.ts"
export type { Count, DefinitionRow, HostRow, Stats } from "./internal/tools/admin/stats.ts"
export type { TenantListOptions } from "./internal/tools/admin/tenants.ts"
export type { Tuid } from "./internal/tools/admin/tupleSyntax.ts"
export type { Value } from "./internal/tools/admin/values.ts"

// --- texts ---

/**
 * The tuid of its text, as rows have it: JSON, with forms for what JSON cannot say (`0x00ff`, `uuid(...)`). Fails with
 * `InvalidOption`.
 *
 * @since 0.1.0
 * @category texts
 */
export const parseTuid = (text: string): Result.Result<Tuple.Tuple, InvalidOption> =>
  Result.flatMap(
    Result.mapError(
      TupleSyntax.parseElement(text),
      (problem) => new InvalidOption({ option: "tuid", problem: `must be a text such as ["cart",7]: ${problem}` })
    ),
    (element) =>
      Array.isArray(element) && element.length > 0
        ? Result.succeed(element as Tuple.Tuple)
        : Result.fail(
          new InvalidOption({ option: "tuid", problem: "must be an array of elements, such as [\"cart\",7]" })
        )
  )

/**
 * The text of a tuid, for `parseTuid`.
 *
 * @since 0.1.0
 * @category texts
 */
export const formatTuid = (tuid: Tuple.Tuple): string => TupleSyntax.formatElement(tuid)

/**
 * The element of its text, such as the type or the id of a job. Fails with `InvalidOption`.
 *
 * @since 0.1.0
 * @category texts
 */
export const parseElement = (text: string): Result.Result<Tuple.Element, InvalidOption> =>
  Result.mapError(
    TupleSyntax.parseElement(text),
    (problem) => new InvalidOption({ option: "text", problem: `must be a text such as "mail" or 7: ${problem}` })
  )

type ScheduleOperation<A> = (
  type: Tuple.Element,
  name: string
) => Effect.Effect<A, ScheduleNotFound | JobTypeLookupError, Transaction>

/**
 * Operations on servers.
 *
 * @since 0.1.0
 * @category operations
 */
export const servers: {
  /**
   * A page of servers, ordered by definition name, then by tuid: of all of the tenant, or of one definition; with `stuck` those that
   * somebody should look at. One page looks at 1,000 servers at the most, and says at how many it has looked.
   */
  readonly list: (
    options?: ServerList.ServerListOptions
  ) => Effect.Effect<ScanPage<ServerList.ServerRow>, InvalidOption | NameNotFound, Transaction>

  /**
   * All servers that are meant, page by page, each a transaction of its own that is short enough for the store at hand.
   */
  readonly listAll: (
    options?: ServerList.ServerListOptions
  ) => Stream.Stream<ServerList.ServerRow, InvalidOption | NameNotFound | BackendError, Tenant>

  /**
   * One server: what a list shows of it, its state, its lock with the message under it, what the record of its definition
   * says. Fails with `ServerNotFound` where there is nothing.
   */
  readonly get: (
    definition: string,
    tuid: Tuple.Tuple,
    options?: ServerDetail.ReadOptions
  ) => Effect.Effect<ServerDetail.ServerDetail, ServerLookupError, Transaction>

  /**
   * A page of the messages that wait in the queue of a server, the first one first. The message under the lock is none of
   * them: `server` shows it.
   */
  readonly queue: (
    definition: string,
    tuid: Tuple.Tuple,
    options?: ServerDetail.PageOptions
  ) => Effect.Effect<Page<ServerDetail.MessageRow>, ServerLookupError, Transaction>

  /**
   * A page of the timers of a server, in the order of their times.
   */
  readonly timers: (
    definition: string,
    tuid: Tuple.Tuple,
    options?: ServerDetail.PageOptions
  ) => Effect.Effect<Page<ServerDetail.TimerRow>, ServerLookupError, Transaction>

  /**
   * A page of the keys of a server's messages.
   */
  readonly idempotencyKeys: (
    definition: string,
    tuid: Tuple.Tuple,
    options?: ServerDetail.PageOptions
  ) => Effect.Effect<Page<ServerDetail.IdempotencyKeyRow>, ServerLookupError, Transaction>

  /** Returns the lock of a server, or `None` if it is not locked. */
  readonly lock: (
    definition: string,
    tuid: Tuple.Tuple
  ) => Effect.Effect<Option.Option<ServerList.LockInfo>, ServerLookupError, Transaction>

  /**
   * Breaks the lock of a server: the message under it is queued again, with one more attempt, and who held it writes nothing
   * any more. Succeeds with whether it was held.
   */
  readonly unlock: (
    definition: string,
    tuid: Tuple.Tuple
  ) => Effect.Effect<boolean, ServerLookupError | DefinitionUnknown, Transaction>

  /**
   * Ends a server for good, with its state, queue, dead letters, timers and keys. Calls that wait fail with `ServerKilled`.
   */
  readonly kill: (
    definition: string,
    tuid: Tuple.Tuple
  ) => Effect.Effect<void, ServerLookupError | BackendError, Tenant>

  /**
   * Casts a message to a server, its payload in the JSON form of its schema (`undefined` for a message that has none). The
   * server must exist, so that a misspelt tuid creates nothing. With `create: true`, a server of a hosted definition is created.
   *
   * The tag and the payload are first checked against the definition's stored description. A mismatch, an excess property or a
   * missing description fails with `InvalidMessage`, which names the fields and none of their values. Custom filters and
   * transformations are not stored: a payload that only they reject is sent, and becomes a dead letter at once.
   */
  readonly cast: (
    definition: string,
    tuid: Tuple.Tuple,
    tag: string,
    payload?: unknown,
    options?: ServerAdmin.CastOptions
  ) => Effect.Effect<void, ServerLookupError | DefinitionUnknown | InvalidMessage, Transaction>

  /**
   * Cancels a timer. Fails with `NameNotFound` if the server has no timer of that id.
   */
  readonly cancelTimer: (
    definition: string,
    tuid: Tuple.Tuple,
    id: string
  ) => Effect.Effect<void, ServerLookupError, Transaction>
} = {
  list: ServerList.listServers,
  listAll: ServerList.listAllServers,
  get: ServerDetail.getServer,
  queue: ServerDetail.listQueue,
  timers: ServerDetail.listTimers,
  idempotencyKeys: ServerDetail.listIdempotencyKeys,
  lock: ServerAdmin.lock,
  unlock: ServerAdmin.unlock,
  kill: ServerAdmin.kill,
  cast: ServerAdmin.cast,
  cancelTimer: ServerAdmin.cancelTimer
}

/**
 * Operations on the dead letters of a server.
 *
 * @since 0.1.0
 * @category operations
 */
export const deadLetters: {
  /**
   * A page of the dead letters of a server, in the order in which they died.
   */
  readonly list: (
    definition: string,
    tuid: Tuple.Tuple,
    options?: ServerDetail.PageOptions
  ) => Effect.Effect<Page<ServerDetail.DeadLetterRow>, ServerLookupError, Transaction>

  /**
   * Puts a dead letter back at the end of its server's queue, with no attempts behind it, and wakes the server.
   */
  readonly requeue: (
    definition: string,
    tuid: Tuple.Tuple,
    id: string
  ) => Effect.Effect<void, ServerLookupError | DefinitionUnknown | DeadLetterNotFound, Transaction>

  /**
   * Puts all dead letters of a server back that there were when it began, in passes. Succeeds with how many.
   */
  readonly requeueAll: (
    definition: string,
    tuid: Tuple.Tuple
  ) => Effect.Effect<number, ServerLookupError | DefinitionUnknown | BackendError, Tenant>

  /**
   * Deletes a dead letter for good.
   */
  readonly remove: (
    definition: string,
    tuid: Tuple.Tuple,
    id: string
  ) => Effect.Effect<void, ServerLookupError | DeadLetterNotFound, Transaction>

  /**
   * Deletes all dead letters of a server for good. Succeeds with how many there were.
   */
  readonly removeAll: (
    definition: string,
    tuid: Tuple.Tuple
  ) => Effect.Effect<number, ServerLookupError, Transaction>
} = {
  list: ServerDetail.listDeadLetters,
  requeue: ServerAdmin.requeueDeadLetter,
  requeueAll: ServerAdmin.requeueAllDeadLetters,
  remove: ServerAdmin.removeDeadLetter,
  removeAll: ServerAdmin.removeAllDeadLetters
}

/**
 * Operations on job types and jobs.
 *
 * @since 0.1.0
 * @category operations
 */
export const jobs: {
  /**
   * A page of the types of jobs, with how many jobs they have in each state.
   */
  readonly types: (
    options?: ListOptions
  ) => Effect.Effect<Page<JobAdmin.JobTypeRow>, InvalidOption, Transaction>

  /**
   * A page of the jobs of a type, or of those in one state.
   */
  readonly list: (
    type: Tuple.Element,
    options?: JobAdmin.JobListOptions
  ) => Effect.Effect<ScanPage<JobAdmin.JobRow>, JobTypeLookupError, Transaction>

  /**
   * All jobs of a type, or those of one state, page by page, each a transaction of its own.
   */
  readonly listAll: (
    type: Tuple.Element,
    options?: JobAdmin.JobListOptions
  ) => Stream.Stream<JobAdmin.JobRow, JobTypeLookupError | BackendError, Tenant>

  /**
   * One job.
   */
  readonly get: (
    type: Tuple.Element,
    id: Tuple.Element,
    options?: ServerDetail.ReadOptions
  ) => Effect.Effect<JobAdmin.JobRow, JobTypeLookupError | InvalidId | JobNotFound, Transaction>

  /**
   * Runs a job again that is dead or finished; one that waits is due at once, one that runs runs once more. Succeeds with
   * the state that it has then.
   */
  readonly requeue: (
    type: Tuple.Element,
    id: Tuple.Element
  ) => Effect.Effect<State, JobTypeLookupError | InvalidId | JobNotFound, Transaction>

  /**
   * Runs all dead jobs of a type again, or all finished ones, in passes. Succeeds with how many.
   */
  readonly requeueAll: (
    type: Tuple.Element,
    options?: JobAdmin.BulkJobOptions
  ) => Effect.Effect<number, JobTypeLookupError | BackendError, Tenant>

  /**
   * Removes a job, whatever it does, also one that is damaged. Who works on it is stopped.
   */
  readonly remove: (
    type: Tuple.Element,
    id: Tuple.Element
  ) => Effect.Effect<void, JobTypeLookupError | InvalidId | JobNotFound, Transaction>

  /**
   * Removes all jobs of a type, or all of a state, in passes. Succeeds with how many.
   */
  readonly removeAll: (
    type: Tuple.Element,
    options?: JobAdmin.BulkJobOptions
  ) => Effect.Effect<number, JobTypeLookupError | BackendError, Tenant>

  /**
   * Lets nobody take jobs of a type any more; those that run go on.
   */
  readonly pause: (type: Tuple.Element) => Effect.Effect<void, JobTypeLookupError, Transaction>

  /**
   * Lets jobs of a type be taken again.
   */
  readonly resume: (type: Tuple.Element) => Effect.Effect<void, JobTypeLookupError, Transaction>
} = {
  types: JobAdmin.listJobTypes,
  list: JobAdmin.listJobs,
  listAll: JobAdmin.listAllJobs,
  get: JobAdmin.getJob,
  requeue: JobAdmin.requeueJob,
  requeueAll: JobAdmin.requeueJobs,
  remove: JobAdmin.removeJob,
  removeAll: JobAdmin.removeJobs,
  pause: JobAdmin.pause,
  resume: JobAdmin.resume
}

/**
 * Operations on the schedules of a job type.
 *
 * @since 0.1.0
 * @category operations
 */
export const schedules: {
  /**
   * The schedules of a type: at most 1,000.
   */
  readonly list: (
    type: Tuple.Element,
    options?: ListOptions
  ) => Effect.Effect<Page<JobAdmin.ScheduleRow>, JobTypeLookupError, Transaction>

  /**
   * Lets a schedule add no jobs.
   */
  readonly pause: ScheduleOperation<void>

  /**
   * Lets a schedule add jobs again, from its next tick on.
   */
  readonly resume: ScheduleOperation<void>

  /**
   * Lets a schedule begin anew, from now on: for one that a wrong clock has led far ahead.
   */
  readonly reset: ScheduleOperation<void>

  /**
   * Forgets a schedule. A process that runs it begins it anew.
   */
  readonly remove: ScheduleOperation<void>

  /**
   * Asks for a run of a schedule now. Succeeds with the id that its job will have.
   */
  readonly run: ScheduleOperation<readonly [name: string, millis: number]>
} = {
  list: JobAdmin.listSchedules,
  pause: JobAdmin.pauseSchedule,
  resume: JobAdmin.resumeSchedule,
  reset: JobAdmin.resetSchedule,
  remove: JobAdmin.removeSchedule,
  run: JobAdmin.runSchedule
}

/** A server definition that declares at least one durable action. */
type DefinitionWithDurableActions<Actions> =
  & HasServerTypes<any, any, Actions>
  & ([DurableTag<Actions>] extends [never] ? "declare an action with DgenServer.durable" : unknown)

/** The union of a definition's durable actions, discriminated by `tag`. */
type DeclaredDurableAction<Actions> = {
  [Tag in DurableTag<Actions>]: OutboxAdmin.DurableAction<Tag, ActionPayload<Actions[Tag]>>
}[DurableTag<Actions>]

/**
 * Operations on the durable actions of all servers of a definition.
 *
 * Unlike the other groups, these operations take the definition's class instead of its name, because they decode
 * payloads with its schemas. They also cover stored actions whose tag the class does not declare. Without the class,
 * use `Admin.jobs` with the job type `["effect-dgen/durable", name, tag]`.
 *
 * @since 0.1.0
 * @category operations
 */
export const durableActions: {
  /** Returns the number of durable actions in each state. Finished actions are retained for one hour. */
  readonly counts: <Actions>(
    definition: DefinitionWithDurableActions<Actions>
  ) => Effect.Effect<OutboxAdmin.DurableCounts, InvalidOption, Transaction>

  /**
   * Returns a page of durable actions.
   *
   * Actions that have ended or are at the head of an outbox come first, grouped by tag. The actions that wait behind a
   * head follow, grouped by server, in the order in which they will run.
   */
  readonly list: <Actions>(
    definition: DefinitionWithDurableActions<Actions>,
    options?: OutboxAdmin.DurableListOptions
  ) => Effect.Effect<Page<DeclaredDurableAction<Actions>>, InvalidOption, Transaction>

  /**
   * Moves a dead action to the end of its server's outbox and resets its attempts.
   *
   * Returns `false` if no dead action has this id, or if the stored action is too damaged to identify its server.
   */
  readonly requeue: <Actions>(
    definition: DefinitionWithDurableActions<Actions>,
    id: string
  ) => Effect.Effect<boolean, InvalidOption, Transaction>

  /** Deletes a dead action. Returns `false` if no dead action has this id. */
  readonly remove: <Actions>(
    definition: DefinitionWithDurableActions<Actions>,
    id: string
  ) => Effect.Effect<boolean, InvalidOption, Transaction>

  /**
   * Deletes all dead actions, or at most `limit` of them, and returns their number. Actions in other states are not
   * affected.
   *
   * Runs its own transactions, each of which deletes up to 1,000 actions. An unknown option fails with `InvalidOption`.
   */
  readonly removeAll: <Actions>(
    definition: DefinitionWithDurableActions<Actions>,
    options?: { readonly limit?: number | undefined }
  ) => Effect.Effect<number, InvalidOption | BackendError, Tenant>
} = {
  counts: OutboxAdmin.counts,
  list: OutboxAdmin.list as never,
  requeue: OutboxAdmin.requeue,
  remove: OutboxAdmin.remove,
  removeAll: OutboxAdmin.removeAll
}

/**
 * Operations on whole tenants.
 *
 * @since 0.1.0
 * @category operations
 */
export const tenants: {
  /**
   * The paths of all tenants of a store, or of those below a path, in the order of their names. Fails with `NameNotFound` if
   * no tenant is at or below `under`.
   *
   * **Example** (What a store has)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer } from "effect"
   * import { Admin, MemoryBackend, Tenant } from "effect-dgen"
   *
   * const program = Effect.gen(function*() {
   *   yield* Layer.build(Layer.merge(Tenant.layer(["docs", "a"]), Tenant.layer(["docs", "b"])))
   *   return (yield* Admin.tenants.list()).items
   * })
   *
   * await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(MemoryBackend.layer)))
   * // => [["docs", "a"], ["docs", "b"]]
   * ```
   */
  readonly list: (
    options?: Tenants.TenantListOptions
  ) => Effect.Effect<Page<ReadonlyArray<string>>, InvalidOption | NameNotFound | BackendError, Backend>

  /** Streams all tenant paths that `list` would return. */
  readonly listAll: (
    options?: Omit<Tenants.TenantListOptions, "limit">
  ) => Stream.Stream<ReadonlyArray<string>, InvalidOption | NameNotFound | BackendError, Backend>

  /**
   * Whether there is a tenant of a path: nothing is made, as `Tenant.layer` would. `undefined` where the store does not say.
   */
  readonly exists: (
    path: ReadonlyArray<string>
  ) => Effect.Effect<boolean | undefined, BackendError, Backend>

  /**
   * A tenant at a glance, by bounded reads: its definitions, how many servers each has, how many of these have something to
   * do, the processes that host them.
   */
  readonly stats: (
    options?: { readonly cursor?: string | undefined }
  ) => Effect.Effect<Statistics.Stats, InvalidOption, Transaction>

  /**
   * Reads a tenant and tells what does not belong: parts without a whole, counters that lie, rows without an owner, missing
   * entries. Each server is looked at in one transaction, so it can be used while programs run; it changes nothing. `onProgress`
   * is told after each transaction how far it has come.
   */
  readonly check: (
    options?: { readonly onProgress?: ((progress: CheckProgress) => void) | undefined }
  ) => Stream.Stream<Finding, BackendError, Tenant>
} = {
  list: Tenants.listTenants,
  listAll: Tenants.listAllTenants,
  exists: Tenants.exists,
  stats: Statistics.stats,
  check: TenantCheck.check
}
