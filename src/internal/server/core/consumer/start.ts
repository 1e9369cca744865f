/**
 * Initialises a server's stored state and forks its consumer. `api/start.ts` calls both when it starts a server.
 *
 * 1. `init` runs at every start, but its state is used only if no state is stored or `reset` is set. If `init` fails,
 *    nothing is written. An existing state is read, so that an unreadable state fails the start.
 * 2. If the store loses the commit that created a server, a handle with a consumer creates the server again. Any other
 *    handle cannot tell that loss from an earlier kill that it has not noticed.
 * 3. A reset discards the state in which a handler keeps the callers that it answers later. A workflow's call need not
 *    have a timeout, so the reset fails such calls, as a termination does.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type * as StateCodec from "../../../../StateCodec.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Counters from "../../../base/encoding/counters.ts"
import { withCleanContext } from "../../../base/platform/asyncContext.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { declareFields } from "../../../store/fields/newFields.ts"
import { withRole } from "../../../store/roles/registry.ts"
import { registerName } from "../../../store/tenant/names.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt, type Transaction, withAttempt } from "../../../store/transaction/attempt/service.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import type { InvalidOption } from "../../definition/errors/errors.ts"
import type { Behaviour, Definition, Options } from "../../definition/model/model.ts"
import { invalidOption } from "../../definition/options/parse.ts"
import { startServerCounters } from "../../definition/telemetry/metrics.ts"
import { type ServerKeys, States } from "../../storage/layout/layout.ts"
import { writeManifest } from "../../storage/manifest/manifest.ts"
import { getMessageReceiver } from "../../storage/manifest/messageFields.ts"
import { initialHeader, latestStateVersion, type ServerHeader } from "../../storage/rows/header.ts"
import * as OpenCalls from "../../storage/rows/openCalls.ts"
import { clearingLoadFailure, loadFailureKey, recordLoadFailure } from "../../storage/state/loadFailure.ts"
import { addToServerList, decodeHeader, readState, withServerIdentity } from "../../storage/state/state.ts"
import { writeHeader, writeState } from "../../storage/state/stateWrite.ts"
import * as Clients from "../client/client.ts"
import { HandlerInvoker } from "../handlers/purity.ts"
import { isEnded, type ServerInstance } from "../instance/instance.ts"
import { type ServerExecution, withExecution } from "../instance/reentrancy.ts"
import { indexInitialState } from "../pipeline/indexes.ts"
import { requestFailure } from "../replies/lostCalls.ts"
import { consume } from "./consumer.ts"
import type { QueueSampler } from "./queueSampler.ts"

/** Stores the fields that a consumer declares. A handle without a consumer is only a sender of queued messages. */
const declareConsumerFields = (tx: Attempt, definition: Definition, { consume }: Options): Effect.Effect<void> =>
  consume ? declareFields(tx, getMessageReceiver(definition)) : Effect.void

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
  // The manifest is the stored description of the definition, for tools that do not have its code.
  yield* writeManifest(tx, definition)
  const invoker = new HandlerInvoker({ definition, keys: defaultKeys }, tx, yield* Effect.context<never>())
  const { logs } = invoker
  const init = invoker.run("init", Effect.suspend(() => behaviour.init({ tuid: options.tuid })))
  const initial = yield* Effect.tapCause(init, () => Effect.sync(() => logs.flush()))
  const keys = initial.tuid === undefined
    ? defaultKeys
    : yield* Clients.makeServerKeys(definition, tenant, initial.tuid)
  tx.contendFor(keys, "read")
  const [bytes] = yield* allReads([
    tx.get(keys.header),
    tx.prefetch(() => [loadFailureKey(keys)]),
    declareConsumerFields(tx, definition, options)
  ])
  const header = bytes === undefined ? undefined : yield* decodeHeader(bytes)
  const remember = (error: Error) => Effect.sync(() => onLoadFailure?.(keys, error, header!.version))
  const load: Effect.Effect<unknown, StateCodec.StateError, Transaction> = header === undefined || options.reset
    ? writeInitialState(definition, tx, keys, header, initial.state)
    : Effect.tapError(readState(definition, keys, header), remember)
  yield* header === undefined ? load : clearingLoadFailure(tx, keys, load)
  if (header !== undefined && options.reset && (yield* OpenCalls.lose(tx, keys, "held"))) {
    tx.onCommit.push(() => requestFailure(tenant, keys))
  }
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
    const baseHeader = header ?? initialHeader(definition)
    const indexes = yield* indexInitialState({ definition, keys }, tx, baseHeader, stored.value)
    if (header === undefined) addToServerList(tx, keys)
    writeHeader(tx, keys, {
      ...baseHeader,
      indexes,
      version,
      packedState,
      stateSize: stored.size,
      stateVersion: latestStateVersion(definition)
    })
    // Create the queue's watch key, so that deleting it on a kill fires the consumers' watches.
    tx.add(keys.push, Counters.encode(0))
  }
)

/** Registers a definition's counters, and its name. Two definitions with one name would read each other's messages. */
export const registerDefinition = (
  definition: Definition,
  tenant: TenantRuntime
): Effect.Effect<void, InvalidOption, Scope.Scope> => {
  const { name } = definition
  const problem = "is used by another definition in this tenant layer: give each definition its own name"
  const nameTaken = Effect.suspend(() => invalidOption(name, "name", problem))
  return Effect.andThen(registerName(tenant, ["definition", name], nameTaken, [definition]), startServerCounters(name))
}

/** Returns the step that runs after the store has lost commits. It creates a consumer's server again if that is gone. */
export const restoreServer = (server: ServerInstance, options: Options) =>
  withAttempt((tx) => {
    const { behaviour, context, keys, tenant } = server
    const create = Effect.suspend(() => Effect.asVoid(Effect.orDie(initialise(behaviour, options, tenant, keys))))
    tx.contendFor(keys, "read")
    return Effect.flatMap(tx.get(keys.header), (header) =>
      header === undefined && options.consume && !isEnded(server)
        ? Effect.setContext(create, Context.add(context, CurrentAttempt, tx))
        : Effect.flatMap(
          writeManifest(tx, behaviour.definition),
          () => declareConsumerFields(tx, behaviour.definition, options)
        ))
  })

/** Forks the consumer as in-flight work, so that shutdown waits for it. */
export const runConsumer = (server: ServerInstance, sampler: QueueSampler): Effect.Effect<unknown> =>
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

/**
 * Commits `initialise`, and returns the server's keys. The commit also stores a role: an entry in the process registry
 * which says that this process has started a server of the definition. Records a state that cannot be loaded.
 */
export const commitStart = (behaviour: Behaviour, options: Options, tenant: TenantRuntime, defaultKeys: ServerKeys) => {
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
