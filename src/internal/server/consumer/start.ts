/**
 * Starts a server in this process: initialises its durable state, runs its consumer, and gives the handle.
 *
 * 1. `init` runs at every start; its state is used only where none exists, or with `reset` (rule R24). When it fails,
 *    nothing was written. A state that exists is read, so that one that cannot be read fails the start (rule R16).
 * 2. The handle ends with its scope: no message is taken after that, and calls of the handle settle (rules R9, R25).
 */
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import * as StateCodec from "../../../StateCodec.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { CurrentTenant, type TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import * as Clients from "../client/client.ts"
import { withExecution, type ServerExecution } from "../client/reentrancy.ts"
import { InvalidOption } from "../definition/errors.ts"
import type { Behaviour, SideEffectHandlers, Options } from "../definition/model.ts"
import { make, type ServerInstance } from "../dispatch/instance.ts"
import { PureRunner } from "../dispatch/purity.ts"
import { startExpiry } from "../lifecycle/expiry.ts"
import { share } from "../outbox/worker.ts"
import { initialHeader, type ServerHeader, latestStateVersion } from "../storage/header.ts"
import type { ServerKeys } from "../storage/layout.ts"
import { writeManifest } from "../storage/manifest.ts"
import { decodeAlarm, moveAlarm } from "../storage/alarmIndex.ts"
import { addToList, decodeHeader, withServerIdentity, readState, writeHeader } from "../storage/state.ts"
import { consume } from "./consumer.ts"
import * as ServerHandle from "./handle.ts"
import { shutDown } from "./shutdown.ts"

export { castAllTx, castSelfTx } from "../client/enqueue.ts"

/** Writes the first state, or finds that there is one. Succeeds with the keys of the tuid that counts. */
const initialise = Effect.fnUntraced(function*(
  behaviour: Behaviour,
  options: Options,
  tenant: TenantRuntime,
  defaultKeys: ServerKeys
) {
  const { definition } = behaviour
  const tx = yield* CurrentAttempt
  yield* writeManifest(tx, definition)
  const runner = new PureRunner({ definition, keys: options }, tx, yield* Effect.context<never>())
  const { logs } = runner
  const init = runner.run("init", Effect.suspend(() => behaviour.init({ tuid: options.tuid })))
  const initial = yield* Effect.tapCause(init, () => Effect.sync(() => logs.flush()))
  const keys = initial.tuid === undefined ? defaultKeys : yield* Clients.makeServerKeys(definition, tenant, initial.tuid)
  const bytes = yield* tx.get(keys.header)
  const header = bytes === undefined ? undefined : yield* decodeHeader(bytes)
  if (header === undefined || options.reset) yield* writeInitialState(behaviour, tx, keys, header, initial.state)
  else yield* readState(definition, keys, header)
  tx.onCommit.push(() => logs.flush())
  return keys
})

/** Writes the first state; a lock stays as it is. */
const writeInitialState = (
  behaviour: Behaviour,
  tx: Attempt,
  keys: ServerKeys,
  header: ServerHeader | undefined,
  initial: unknown
) =>
  Effect.gen(function*() {
    const { definition } = behaviour
    addToList(tx, keys)
    yield* StateCodec.make(definition.state).write(keys.state, undefined, initial)
    const version = Bytes.toText(tx.attemptId)
    // one that is reset has the newest version, too
    const baseHeader = header ?? { ...initialHeader(definition), hasIdempotencyRecords: yield* adoptIdempotencyRecords(tx, keys) }
    writeHeader(tx, keys, { ...baseHeader, version, stateVersion: latestStateVersion(definition) })
    // whoever watches for pushes sees when the key goes, and with it the server
    tx.add(keys.push, Counters.amountBytes(0))
  })

/** Takes the expiry of an earlier incarnation's idempotency records back from `expiry.ts`. Succeeds with whether it has any. */
const adoptIdempotencyRecords = (tx: Attempt, keys: ServerKeys): Effect.Effect<boolean> =>
  keys.isHosted ? Effect.succeed(false) : Effect.map(tx.get(keys.alarm), (bytes) => {
    if (bytes !== undefined) moveAlarm(tx, keys, decodeAlarm(bytes), undefined)
    return bytes !== undefined
  })

/** Two definitions with one name in one tenant layer would read each other's messages. */
export const registerDefinition = ({ definition }: Behaviour, tenant: TenantRuntime): Effect.Effect<void, InvalidOption> => {
  const registered = tenant.definitions.get(definition.name)
  if (registered !== undefined && registered !== definition) {
    return Effect.fail(
      new InvalidOption({
        server: definition.name,
        option: "name",
        problem: "is used by another definition in this tenant layer: give each definition its own name"
      })
    )
  }
  tenant.definitions.set(definition.name, definition)
  return Effect.void
}

/** Whether a lock of a holder that died would be held for ever. */
const hasUnboundedLocks = ({ definition, options }: ServerInstance): boolean =>
  options.lockTimeoutMillis === Infinity && [...definition.messages.values()].some((message) => message.locks)

/** Runs the consumer until the handle ends, which waits for it. */
const runConsumer = (server: ServerInstance): Effect.Effect<unknown> =>
  Effect.suspend(() => {
    server.inFlight.enter()
    const reentrancy: ServerExecution = { server, blocksQueue: true, isFinished: false }
    return Effect.forkDetach(
      Effect.ensuring(
        withExecution(reentrancy, consume(server)),
        Effect.sync(() => server.inFlight.leave())
      )
    )
  })

/** Starts a server. */
export const start = Effect.fnUntraced(function*(behaviour: Behaviour, effects: SideEffectHandlers, options: Options) {
  const tenant = yield* CurrentTenant
  const { definition } = behaviour
  const defaultKeys = yield* Clients.makeServerKeys(definition, tenant, options.tuid)
  yield* registerDefinition(behaviour, tenant)
  const keys: ServerKeys = yield* withServerIdentity(
    { definition, keys: options },
    transact(tenant, initialise(behaviour, options, tenant, defaultKeys))
  )
  const parent = yield* Scope.Scope
  const scope = yield* Scope.fork(parent)
  const context = yield* Effect.context<never>()
  const server = make({
    definition,
    behaviour,
    effects,
    options,
    tenant,
    tuid: keys.tuid,
    keys,
    context
  })
  const shutdown = shutDown(server, "the server's scope closed")
  const worker = options.consume ? share(definition, effects.actions, options.shutdownGraceMillis) : Effect.succeed(Effect.void)
  // both together: there is one grace period for the whole end
  yield* Effect.uninterruptible(
    Effect.flatMap(
      worker,
      (releaseWorker) => Scope.addFinalizer(scope, Effect.all([shutdown, releaseWorker], { concurrency: "unbounded", discard: true }))
    )
  )
  if (hasUnboundedLocks(server)) {
    yield* logWarning(
      `${server.name}: has messages that lock, and no lockTimeout: if a process dies under the lock, the queue stands ` +
        "still until an operator breaks it. Set lockTimeout"
    )
  }
  if (!definition.hosted) yield* startExpiry(tenant, definition.name)
  if (options.consume) yield* runConsumer(server)
  return ServerHandle.make(server)
})
