/**
 * Implements Effect's `PersistedQueueStore` with jobs, so that `PersistedQueue` and a workflow's `DurableQueue` need no
 * other store. A queue is the job type `["PersistedQueue", name]`, and an element is a job. A completed element is a
 * finished job and a failed one is a dead job. Both remain, and reserve their id, until `cleanup` removes them.
 *
 * With a `DurableQueue`, a workflow offers an element and waits until a worker stores its result. The element has a
 * token that names the waiting execution. An execution can be replayed, or removed and started again with the same id,
 * so `offer` must tell a repeated offer from a new one.
 *
 * This store does not get the schemas of elements, so it cannot record which parts are secret. Admin tools therefore
 * hide the whole element, and a taker's error is stored without the parts of the element that it quotes.
 */
import * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import { PersistedQueueError, PersistedQueueStore } from "effect/persistence/PersistedQueue"
import * as RcMap from "effect/RcMap"
import * as Redacted from "effect/Redacted"
import * as Schema from "effect/Schema"
import * as Scope from "effect/Scope"
import { TokenParsed } from "effect/workflow/DurableDeferred"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { DURABLE_QUEUE_PREFIX } from "../../base/platform/effectInternals.ts"
import { CurrentDryRun } from "../../base/runtime/dryRun.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { MAX_CLEANUP_ITEMS } from "../../base/scheduling/workClass.ts"
import { captureContext } from "../../base/telemetry/userContext.ts"
import * as Model from "../../jobs/definition/model.ts"
import { RegisteredWorkers } from "../../jobs/definition/registries.ts"
import { TYPE_PREFIXES } from "../../jobs/definition/typeNames.ts"
import { removeEach } from "../../jobs/maintenance/cleaner.ts"
import { addInScope } from "../../jobs/operations/operations.ts"
import { readEnded } from "../../jobs/storage/indexes.ts"
import { load, prefetchRows } from "../../jobs/storage/load.ts"
import { hasEnded } from "../../jobs/storage/parents.ts"
import { eraseJob } from "../../jobs/storage/removal.ts"
import { listTypeNames } from "../../jobs/storage/typeFamilies.ts"
import { refuseOtherTenant } from "../../store/tenant/otherTenant.ts"
import { CurrentTenant, type TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { guardOperation } from "../../store/transaction/guards/operationGuard.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { AS_REQUEST } from "../../store/transaction/retries/transactionState.ts"
import { readHasOffered, takenElements } from "../../workflows/durableQueue/elementOwnership.ts"
import { nameToElement, queueJobType } from "../../workflows/durableQueue/jobNames.ts"
import { recordOffer } from "../../workflows/durableQueue/offers.ts"
import { CurrentFrame, type Run } from "../../workflows/run/runState.ts"
import { formatAddress, isFinished, readEntry, readState } from "../../workflows/storage/layout.ts"
import { QueueConsumer } from "./queueConsumer.ts"

type Store = PersistedQueueStore["Service"]

/** Time for which a consumer outlives its last taker, so that a loop of takes reuses it. */
const CONSUMER_IDLE_MILLIS = 30_000

/** The data is JSON text, which can represent lone surrogates. It contains the id, because the job's id may be a digest. */
const Data = Schema.fromJsonString(Schema.Struct({ id: Schema.String, element: Schema.optional(Schema.Unknown) }))

/** All queues have the same options, those of `template`, and differ only in their job type. */
const modelOf = (template: Model.JobTypeModel, name: string): Model.JobTypeModel => ({
  ...template,
  type: queueJobType(name)
})

const MAX_QUOTED_CHARS = 100

/** Quotes the start of a name for an error message. */
const formatName = (name: string): string =>
  JSON.stringify(name.length > MAX_QUOTED_CHARS ? `${name.slice(0, MAX_QUOTED_CHARS)}…` : name)

const failure = (operation: string, cause: { readonly message: string }) =>
  new PersistedQueueError({ message: `${operation} failed: ${cause.message}`, cause })

const decodeDurableElement = Schema.decodeUnknownOption(Schema.Struct({ token: TokenParsed.FromString }))

/**
 * Reads the workflow execution that awaits an element of a `DurableQueue`: whether it has recorded the offer, and has
 * the result. Returns `undefined` if there is no such execution.
 *
 * `run` is set if a workflow makes the offer. This dies if that workflow's execution is not stored here, because a
 * later one with its id could take the element for its own (`workflows/durableQueue/elementOwnership.ts`).
 */
const readWaitingExecution = Effect.fnUntraced(function*(tx: Attempt, element: unknown, run: Run | undefined) {
  const token = Option.getOrUndefined(decodeDurableElement(element))?.token
  if (token === undefined) return undefined
  const address = { workflow: token.workflowName, id: token.executionId }
  const [state, hasOffered, result] = yield* allReads([
    readState(tx, address),
    readHasOffered(tx, address, token.deferredName),
    readEntry(tx, address, "history", ["deferred", token.deferredName])
  ])
  const offererState = run?.address.id === address.id ? run.lease.state : undefined
  if (offererState !== undefined && offererState.startedAt !== state?.startedAt) {
    const problem = "was removed, or its DurableQueue does not have the same tenant as DgenWorkflow.layer"
    return yield* Effect.die(new Error(`${formatAddress(address)} ${problem}`))
  }
  if (state === undefined) return undefined
  return { startedAt: state.startedAt, isOpen: !isFinished(state), hasOffered, hasResult: result !== undefined }
})

/**
 * Adds an element's job. An id that exists is ignored, unless its job must run again: it has ended and `deduplicate` is
 * `"untilExecuted"`, or its result is missing. `run` is the workflow's run that makes the offer, if any.
 */
const offer = (
  model: Model.JobTypeModel,
  { deduplicate, delay, element, id, name }: Parameters<Store["offer"]>[0],
  run: Run | undefined
) =>
  Model.withJobScope(model, (jobScope, context) =>
    Effect.gen(function*() {
      const jobId = nameToElement(id)
      const isDurableQueue = name.startsWith(DURABLE_QUEUE_PREFIX)
      const row = deduplicate === "untilExecuted" || isDurableQueue ? yield* load(jobScope, jobId) : undefined
      const execution = isDurableQueue ? yield* readWaitingExecution(jobScope.tx, element, run) : undefined
      if (execution?.hasResult) return
      // A removed execution with the same id may have left its element, whose result this one must not get. In a
      // `DurableQueue`, an element's `addedAt` is the start time of its execution, which tells the two apart.
      const isOfEarlierExecution = row !== undefined && execution?.hasOffered === false &&
        row.addedAt !== execution.startedAt
      if (isOfEarlierExecution) yield* eraseJob(jobScope, jobId)
      const hasJobEnded = row !== undefined && hasEnded(row.state)
      // A worker stores the result before it finishes the job, so a finished job without a result must run again.
      const isResultMissing = execution?.isOpen === true && row?.state === "finished"
      const runsAgain = deduplicate === "untilExecuted" ? hasJobEnded : isResultMissing
      const ifExists = runsAgain ? "resubmit" : "ignore"
      const scheduledAt = delay &&
        Math.min(Model.MAX_TIME_MILLIS, Math.ceil(jobScope.tx.timeMillis + Duration.toMillis(delay)))
      yield* addInScope(jobScope, jobId, { id, element }, { ifExists, scheduledAt }, context, {
        addedAt: execution?.startedAt
      })
    }))

/**
 * Removes the jobs that entered `state` at least `ageMillis` ago, unless the tenant allows no work, as when it is
 * paused. Damaged jobs are skipped. This does not use `runBatches`, which would retry a failure of the store forever
 * instead of passing it to the caller of `cleanup`.
 */
const removeEndedJobs = Effect.fnUntraced(function*(
  tenant: TenantRuntime,
  model: Model.JobTypeModel,
  state: "finished" | "dead",
  ageMillis: number
): Effect.fn.Return<void, BackendError> {
  if (ageMillis > Model.MAX_TIME_MILLIS) return
  // The cutoff never advances, so that a steady stream of jobs cannot keep the removal from ending.
  let cutoffMillis = Model.MAX_TIME_MILLIS
  const removeBatch = (begin?: Uint8Array) =>
    Model.withJobScope(model, (jobScope) =>
      Effect.gen(function*() {
        if (!(yield* tenant.gate.isOpenIn(jobScope.tx))) return undefined
        cutoffMillis = Math.min(cutoffMillis, jobScope.tx.timeMillis - ageMillis)
        const before = [state, Math.floor(cutoffMillis) + 1] as const
        const limit = jobScope.tx.pageSize(MAX_CLEANUP_ITEMS)
        const entries = yield* readEnded(jobScope, state, { begin, before, limit, snapshot: true })
        yield* prefetchRows(jobScope, () => entries.map(({ id }) => id))
        yield* removeEach(jobScope, entries, state)
        return entries.length < limit ? undefined : keyAfter(entries.at(-1)!.key)
      }))
  const remove = (begin?: Uint8Array) => transact(tenant, removeBatch(begin), { workClass: "cleanup" })
  let next = yield* remove()
  while (next !== undefined) next = yield* remove(next)
})

export const makeQueueStore: Effect.Effect<Store, never, Tenant | Scope.Scope> = Effect.gen(function*() {
  const tenant = yield* CurrentTenant
  const context = captureContext(yield* Effect.context<Tenant>())
  const template = Model.make(TYPE_PREFIXES.queue, {
    data: Data,
    maxLostRuns: Infinity,
    retention: { finished: Infinity, dead: Infinity }
  })
  const consumers = yield* RcMap.make({
    // A consumer outlives the taker that starts it, so it must not inherit that taker's services.
    lookup: ({ maxAttempts, name }: { readonly name: string; readonly maxAttempts: number }) =>
      Effect.flatMap(Scope.Scope, (scope) =>
        Effect.setContext(
          QueueConsumer.start({ ...modelOf(template, name), maxAttempts }),
          Context.add(context, Scope.Scope, scope)
        )),
    idleTimeToLive: CONSUMER_IDLE_MILLIS
  })
  const store = PersistedQueueStore.of({
    offer: (options) =>
      Effect.withFiber((fiber) => {
        // The frame is set if the caller is a workflow's function or one of its activities.
        const frame = fiber.getRef(CurrentFrame)
        const commit = transact(tenant, offer(modelOf(template, options.name), options, frame?.run), AS_REQUEST).pipe(
          Effect.catch((cause) => {
            const error = failure(`PersistedQueue ${formatName(options.name)}: offer`, cause)
            // A `DurableQueue` would retry the failure forever.
            const isFinal = cause._tag === "JobTooLarge" && options.name.startsWith(DURABLE_QUEUE_PREFIX)
            return isFinal ? Effect.die(error) : Effect.fail(error)
          })
        )
        if (frame?.run.loop.fibers.has(fiber) !== true) return commit
        // The caller is a workflow's function, so the offer is recorded, or a replay would repeat it. The engine does
        // that itself only for the queues that it has wrapped, and not for one that a layer has made.
        const { id, isCustomId, name } = options
        return Effect.asVoid(recordOffer(frame, name, isCustomId ? id : "", Effect.as(commit, id)))
      }),
    take: Effect.fnUntraced(function*({ maxAttempts, name, retryDelay }) {
      if (!(maxAttempts >= 1)) {
        const message = `PersistedQueue ${formatName(name)}: maxAttempts must be at least 1, not ${maxAttempts}`
        return yield* new PersistedQueueError({ message })
      }
      const model = modelOf(template, name)
      if (yield* RegisteredWorkers.addIfDryRun(tenant, model.type, model)) return yield* Effect.never
      const consumer = yield* RcMap.get(consumers, { name, maxAttempts })
      const { addedAt, job } = yield* consumer.take(retryDelay)
      const { element, id } = job.data as typeof Data.Type
      if (name.startsWith(DURABLE_QUEUE_PREFIX)) {
        // When this fiber reports the result, the engine looks here to check which execution it belongs to.
        takenElements.set(yield* Effect.fiber, {
          tenant,
          name: `${name}/${id}`,
          addedAt,
          element: Redacted.make(element)
        })
      }
      return { id, attempts: job.attempt, element }
    }, (take) => guardOperation("PersistedQueue.take", take)),
    cleanup: Effect.fnUntraced(function*({ failedTimeToLive = Duration.infinity, timeToLive }) {
      if ((yield* CurrentDryRun) !== undefined) return
      for (const name of yield* listTypeNames(tenant, TYPE_PREFIXES.queue)) {
        const type = [TYPE_PREFIXES.queue, name]
        yield* removeEndedJobs(tenant, { ...template, type }, "finished", Duration.toMillis(timeToLive))
        yield* removeEndedJobs(tenant, { ...template, type }, "dead", Duration.toMillis(failedTimeToLive))
      }
    }, Effect.mapError((error) => failure("PersistedQueue: cleanup", error)))
  })
  const requireOwnTenant = refuseOtherTenant(
    "DgenPersistence.layerPersistedQueue",
    tenant,
    "provide it together with that layer"
  )
  return PersistedQueueStore.of({
    offer: (options) => Effect.andThen(requireOwnTenant, store.offer(options)),
    take: (options) => Effect.andThen(requireOwnTenant, store.take(options)),
    cleanup: (options) => Effect.andThen(requireOwnTenant, store.cleanup(options))
  })
})
