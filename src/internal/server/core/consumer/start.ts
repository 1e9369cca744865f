/**
 * Starts a server in this process: initialises its stored state, forks its consumer and returns its handle.
 *
 * 1. `init` runs at every start, but its state is used only if no state is stored or `reset` is set. If `init` fails,
 *    nothing is written. An existing state is read, so that an unreadable state fails the start.
 * 2. The handle stops when its scope closes. After that no message is taken, and all calls on the handle complete or
 *    fail.
 * 3. If the store loses the commit that created a server, a handle with a consumer creates the server again. Any other
 *    handle cannot tell that loss from an earlier kill that it has not noticed.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import type * as StateCodec from "../../../../StateCodec.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Counters from "../../../base/encoding/counters.ts"
import { withCleanContext } from "../../../base/platform/asyncContext.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { withRole } from "../../../store/processes/registry.ts"
import { addIdleCheck } from "../../../store/tenant/idleChecks.ts"
import { addShutdown } from "../../../store/tenant/lifetime.ts"
import { claimName } from "../../../store/tenant/names.ts"
import { CurrentTenant, type TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import { CurrentAttempt, type Transaction, withAttempt } from "../../../store/transaction/service.ts"
import type { InvalidOption } from "../../definition/errors/errors.ts"
import type { Behaviour, Definition, Options, SideEffectHandlers } from "../../definition/model.ts"
import { invalidOption } from "../../definition/parse.ts"
import { RegisteredBehaviours, RegisteredOutboxes } from "../../definition/registries.ts"
import { startEventMaintenance } from "../../features/events/maintenance.ts"
import { IndexWriter } from "../../features/indexes/writer.ts"
import { acquireOutboxWorker } from "../../features/outbox/worker.ts"
import { openAgenda } from "../../storage/agenda/access.ts"
import { startExpiry } from "../../storage/agenda/expiry.ts"
import { initialHeader, latestStateVersion, type ServerHeader } from "../../storage/header.ts"
import { type ServerKeys, States } from "../../storage/layout.ts"
import { clearingLoadFailure, loadFailureKey, recordLoadFailure } from "../../storage/loadFailure.ts"
import { writeManifest } from "../../storage/manifest.ts"
import { addToList, decodeHeader, readState, withServerIdentity } from "../../storage/state.ts"
import { rejectedState } from "../../storage/stateSize.ts"
import { writeHeader, writeState } from "../../storage/stateWrite.ts"
import * as Clients from "../client/client.ts"
import { type ServerExecution, withExecution } from "../client/reentrancy.ts"
import { PureRunner } from "../handlers/purity.ts"
import { isEnded, make, type ServerInstance } from "../instance/instance.ts"
import { StateCache } from "../instance/stateCache.ts"
import { consume } from "./consumer.ts"
import * as ServerHandle from "./handle.ts"
import { checkStartedServer, dueOfStartedServer } from "./pendingWork.ts"
import { acquireQueueSampler, type QueueSampler } from "./queueSampler.ts"
import { shutDown } from "./shutdown.ts"

/**
 * Runs `init` and writes the initial state if needed. Returns the server's keys, using the tuid from `init` if it
 * provides one. `onLoadFailure` tells a state that cannot be loaded from a failure of `init`, which can have the same type.
 */
const initialise = Effect.fnUntraced(function*(
  behaviour: Behaviour,
  options: Options,
  tenant: TenantRuntime,
  defaultKeys: ServerKeys,
  onLoadFailure?: (keys: ServerKeys, error: Error, version: string) => void
) {
  const { definition } = behaviour
  const tx = yield* CurrentAttempt
  yield* writeManifest(tx, definition)
  const runner = new PureRunner({ definition, keys: defaultKeys }, tx, yield* Effect.context<never>())
  const { logs } = runner
  const init = runner.run("init", Effect.suspend(() => behaviour.init({ tuid: options.tuid })))
  const initial = yield* Effect.tapCause(init, () => Effect.sync(() => logs.flush()))
  const keys = initial.tuid === undefined
    ? defaultKeys
    : yield* Clients.makeServerKeys(definition, tenant, initial.tuid)
  tx.contendFor(keys, "read")
  const [bytes] = yield* allReads([tx.get(keys.header), tx.prefetch(() => [loadFailureKey(keys)])])
  const header = bytes === undefined ? undefined : yield* decodeHeader(bytes)
  const remember = (error: Error) => Effect.sync(() => onLoadFailure?.(keys, error, header!.version))
  const load: Effect.Effect<unknown, StateCodec.StateError, Transaction> = header === undefined || options.reset
    ? writeInitialState(definition, tx, keys, header, initial.state)
    : Effect.tapError(readState(definition, keys, header), remember)
  yield* header === undefined ? load : clearingLoadFailure(tx, keys, load)
  tx.onCommit.push(() => logs.flush())
  return keys
})

/** Writes the initial state. An existing lock is preserved. */
const writeInitialState = Effect.fnUntraced(
  function*(definition: Definition, tx: Attempt, keys: ServerKeys, header: ServerHeader | undefined, initial: unknown) {
    if (header !== undefined) States.of(keys).clear(tx, [])
    const nothing = { header: initialHeader(definition), state: undefined, stored: undefined }
    const { packedState, stored } = yield* writeState({ definition, keys }, tx, nothing, initial)
    const version = Bytes.toLatin1(tx.attemptId)
    // A reset also moves the server to the latest state version.
    const baseHeader = header ??
      { ...initialHeader(definition), hasIdempotencyRecords: yield* adoptIdempotencyRecords(tx, keys) }
    const writer = new IndexWriter({ definition, keys }, tx, baseHeader, undefined)
    const rejection = yield* writer.update(stored.value)
    if (rejection !== undefined) return yield* rejectedState(rejection.message)
    addToList(tx, keys)
    writeHeader(tx, keys, {
      ...baseHeader,
      indexes: writer.indexes,
      version,
      packedState,
      stateSize: stored.size,
      stateVersion: latestStateVersion(definition)
    })
    // Create the queue's watch key, so that deleting it on a kill fires the consumers' watches.
    tx.add(keys.push, Counters.encode(0))
  }
)

/**
 * Deletes the alarm that a previous incarnation left for the expiry of its idempotency records (`storage/agenda/expiry.ts`).
 * From now on, the server's consumer deletes expired records. Returns whether such an alarm existed.
 */
const adoptIdempotencyRecords = (tx: Attempt, keys: ServerKeys): Effect.Effect<boolean> =>
  keys.isHosted ? Effect.succeed(false) : Effect.map(openAgenda(tx, keys), (agenda) => {
    const hasAlarm = agenda.alarmMillis !== undefined
    agenda.setAlarm(Infinity)
    return hasAlarm
  })

/** Claims a definition's name. Two definitions with one name would read each other's messages. */
export const registerDefinition = (
  definition: Definition,
  tenant: TenantRuntime
): Effect.Effect<void, InvalidOption, Scope.Scope> => {
  const { name } = definition
  const problem = "is used by another definition in this tenant layer: give each definition its own name"
  const nameTaken = Effect.suspend(() => invalidOption(name, "name", problem))
  return claimName(tenant, ["definition", name], nameTaken, [definition])
}

/** Returns the step that runs after the store has lost commits. It creates a consumer's server again if that is gone. */
const restoreServer = (server: ServerInstance, options: Options) =>
  withAttempt((tx) => {
    const { behaviour, context, keys, tenant } = server
    const create = Effect.suspend(() => Effect.asVoid(Effect.orDie(initialise(behaviour, options, tenant, keys))))
    tx.contendFor(keys, "read")
    return Effect.flatMap(tx.get(keys.header), (header) =>
      header === undefined && options.consume && !isEnded(server)
        ? Effect.setContext(create, Context.add(context, CurrentAttempt, tx))
        : writeManifest(tx, behaviour.definition))
  })

/** Forks the consumer as in-flight work, so that shutdown waits for it. */
const runConsumer = (server: ServerInstance, sampler: QueueSampler): Effect.Effect<unknown> =>
  Effect.suspend(() => {
    server.inFlight.enter()
    const reentrancy: ServerExecution = { server, blocksQueue: true, isFinished: false }
    const leave = Effect.sync(() => {
      sampler.remove(server)
      server.inFlight.leave()
    })
    return withCleanContext(
      Effect.forkDetach(Effect.ensuring(withExecution(reentrancy, consume(server, sampler)), leave))
    )
  })

/** Commits `initialise` and this process's role, and returns the server's keys. Records a state that cannot be loaded. */
const commitStart = (behaviour: Behaviour, options: Options, tenant: TenantRuntime, defaultKeys: ServerKeys) => {
  const { definition } = behaviour
  let loadFailure: { readonly error: Error; readonly record: Effect.Effect<void> } | undefined
  const body = initialise(behaviour, options, tenant, defaultKeys, (keys, error, version) => {
    loadFailure = { error, record: recordLoadFailure({ tenant, keys }, { error, version }) }
  })
  const run = (storeRole: Effect.Effect<void, never, Transaction>) =>
    transact(tenant, Effect.tap(body, storeRole), { runsUserCode: true })
  const commit = Effect.tapError(
    withRole(tenant, ["started", definition.name], run),
    (error) => loadFailure !== undefined && loadFailure.error === error ? loadFailure.record : Effect.void
  )
  return withServerIdentity({ definition, keys: defaultKeys }, commit)
}

/** Starts a server in the current scope and returns its handle. */
export const start = Effect.fnUntraced(function*(behaviour: Behaviour, effects: SideEffectHandlers, options: Options) {
  const tenant = yield* CurrentTenant
  const { definition } = behaviour
  const defaultKeys = yield* Clients.makeServerKeys(definition, tenant, options.tuid)
  yield* registerDefinition(definition, tenant)
  const context = yield* Effect.context<never>()
  const resets = options.reset ? defaultKeys.prefixString : undefined
  const registration = { behaviour, consumes: options.consume, resets }
  if (yield* RegisteredBehaviours.addIfDryRun(tenant, definition.name, registration)) {
    if (options.consume) yield* RegisteredOutboxes.addIfDryRun(tenant, definition.name, definition)
    const stopped = make({ definition, behaviour, effects, options, tenant, keys: defaultKeys, context })
    yield* shutDown(stopped, "a deployment check runs no server")
    return ServerHandle.make(stopped)
  }
  const keys: ServerKeys = yield* commitStart(behaviour, options, tenant, defaultKeys)
  yield* tenant.gate.follow
  const scope = yield* Scope.fork(yield* Scope.Scope)
  const server = make({ definition, behaviour, effects, options, tenant, keys, context })
  const sampler = yield* Scope.provide(acquireQueueSampler(tenant), scope)
  const shutdown = shutDown(server, "the server's scope closed")
  const worker = options.consume
    ? acquireOutboxWorker(definition, effects.actions, options.shutdownGraceMillis)
    : Effect.succeed(Effect.void)
  // Stop the server and the outbox worker concurrently, so that they share one grace period.
  const stopWith = (releaseWorker: Effect.Effect<void>) =>
    addShutdown(scope, Effect.all([shutdown, releaseWorker], { concurrency: "unbounded", discard: true }))
  yield* Effect.uninterruptible(Effect.flatMap(worker, stopWith))
  if (!isEnded(server)) StateCache.of(tenant).hold(server.cache)
  yield* Scope.provide(tenant.recovery.addStep(restoreServer(server, options)), scope)
  yield* Scope.provide(addIdleCheck(tenant, checkStartedServer(server), dueOfStartedServer(server)), scope)
  if (definition.lockingTags.length > 0 && options.lockTimeoutMillis === Infinity) {
    yield* logWarning(
      `${server.name}: some messages lock, but lockTimeout is not set. If a process crashes while it holds the lock, ` +
        "the queue is blocked until an operator unlocks the server. Set lockTimeout"
    )
  }
  yield* startExpiry(tenant, definition)
  yield* Scope.provide(startEventMaintenance(tenant, definition), scope)
  if (options.consume) yield* runConsumer(server, sampler)
  return ServerHandle.make(server)
})
