/**
 * Builds the layers `layerProjection`, `layerProjectionTx` and `layerProjectionSql`. Each validates its options,
 * registers the projection in the store and starts a runner. They differ only in how a batch of events reaches the
 * handler.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import * as Scope from "effect/Scope"
import { SqlClient } from "effect/sql/SqlClient"
import { cappedBackoff } from "../../../base/background/backgroundLoop.ts"
import { formatArgument, formatValue } from "../../../base/diagnostics/formatValue.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Options from "../../../base/options/options.ts"
import { hidingQuotedSecrets } from "../../../base/redaction/quotedSecrets.ts"
import { suspendUserEffect } from "../../../base/telemetry/defects.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { captureContext } from "../../../base/telemetry/userContext.ts"
import { withRole } from "../../../store/roles/registry.ts"
import { forkTenantScope } from "../../../store/tenant/lifetime.ts"
import { registerName } from "../../../store/tenant/names.ts"
import { forOneTenant } from "../../../store/tenant/otherTenant.ts"
import { CurrentTenant, type TenantRuntime } from "../../../store/tenant/service.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import { subscribeToKey } from "../../../store/watches/keyWatcher.ts"
import { CurrentExecution } from "../../core/instance/reentrancy.ts"
import type { Definition } from "../../definition/model/model.ts"
import { RegisteredProjections } from "../../definition/model/registries.ts"
import { invalidOption, parseExactOptions, parseOptions } from "../../definition/options/parse.ts"
import type { ProjectedDeletion, ProjectionOperations } from "../../definition/types/projections.ts"
import { startEventMaintenance } from "../../features/events/maintenance.ts"
import {
  decodeSignal,
  isProjectionName,
  PROJECTION_NAME_RULE,
  ProjectionKeys
} from "../../features/events/projectionRows.ts"
import { formatProjection, ProjectionCursor, register, type Registration } from "./cursor.ts"
import { deliverAtLeastOnce, deliverInTransaction, type Delivery, type Handler } from "./delivery.ts"
import { Runner } from "./runner.ts"
import { makeSqlDelivery } from "./sqlDelivery.ts"

type OnDelete = (deletion: ProjectedDeletion<unknown>) => Effect.Effect<unknown, unknown>

const RULES = {
  from: Options.optional(Options.oneOf("start", "end")),
  onDelete: Options.optional(Options.rule(Schema.declare((f): f is OnDelete => Predicate.isFunction(f)), "a function")),
  batchSize: Options.optional(Options.integer(1, 10_000), 256),
  retry: Options.optional(Options.schedule, cappedBackoff(100, 30_000)),
  leaseTimeoutMillis: Options.optional(Options.finiteDuration(100), 3_000),
  shutdownGraceMillis: Options.optional(Options.duration, 1_000)
}

const SQL_RULES = { ...RULES, timeoutMillis: Options.optional(Options.positiveDuration, 60_000) }

/**
 * Registers a projection unless it is registered, and returns a unique id for its runner. If retention has already
 * deleted events and `from` is not set, a new projection logs a warning. One that was removed earlier fails, so that it
 * is not silently rebuilt from a part of the events.
 */
const registerRunner = Effect.fnUntraced(function*(tenant: TenantRuntime, keys: ProjectionKeys, options: Registration) {
  const problem = `misses the events that retention has deleted. To accept that, set from: "start"`
  const body = withAttempt(Effect.fnUntraced(function*(tx) {
    const wasRemoved = decodeSignal(yield* tx.get(keys.signal, "snapshot")) === "removal"
    const isPartial = (yield* register(tx, keys, options)) && options.from === undefined
    if (!isPartial || !wasRemoved) return { id: Bytes.toHex(tx.attemptId), isPartial }
    const advice = `is required: the removed projection "${keys.name}" ${problem}`
    return yield* invalidOption(keys.events.name, "from", advice)
  }))
  const { id, isPartial } = yield* withRole(
    tenant,
    ["projection", keys.events.name, keys.name],
    (storeRole) => transact(tenant, Effect.andThen(storeRole, body))
  )
  if (isPartial) yield* logWarning(`${formatProjection(keys.events.name, keys.name)} is new, and ${problem}`)
  return id
})

/** Another process has registered `onDelete`, so passing a deletion silently would leave erased data behind. */
const lacksOnDelete: OnDelete = () =>
  Effect.die(new Error("the projection receives deletions, but has no onDelete in this process. Add the option"))

/**
 * Building the layer completes only after the projection is registered, so retention keeps every event that is emitted
 * later.
 */
const makeLayer = <E, R>(
  definition: Definition,
  [name, handler, input]: readonly [name: string, handler: unknown, options: unknown],
  makeDelivery: (handler: Handler<never>, tenant: TenantRuntime) => Effect.Effect<Delivery, E, R>,
  rules = RULES
) => {
  const run = Effect.gen(function*() {
    const { events, name: server } = definition
    if (events === undefined) return yield* invalidOption(server, "events", "must be set to run a projection")
    if (!isProjectionName(name)) {
      return yield* invalidOption(server, "name", `must be ${PROJECTION_NAME_RULE}, not ${formatArgument(name)}`)
    }
    if (!Predicate.isFunction(handler)) {
      return yield* invalidOption(server, "handler", `must be a function, not ${formatArgument(handler)}`)
    }
    const options = yield* parseExactOptions(server, rules, input)
    const tenant = yield* CurrentTenant
    const problem =
      `${formatValue(name)} is used by another projection in this tenant layer, and each would get only a ` +
      "part of the events. Give each projection its own name"
    yield* registerName(tenant, ["projection", server, name], invalidOption(server, "name", problem))
    if (yield* RegisteredProjections.addIfDryRun(tenant, server, { definition, name })) return
    const { onDelete = lacksOnDelete } = options
    const delivery = yield* makeDelivery(
      ({ isDeletion, items }) =>
        isDeletion
          ? Effect.forEach(items, (item) => suspendUserEffect(() => onDelete(item)))
          : hidingQuotedSecrets(suspendUserEffect(() => handler(items)), items, "all"),
      tenant
    )
    const keys = new ProjectionKeys(tenant.prefix, server, name)
    const lease = { owner: yield* registerRunner(tenant, keys, options), timeoutMillis: options.leaseTimeoutMillis }
    const cursor = new ProjectionCursor(tenant, definition, keys, lease)
    // The handler belongs neither to the span nor to the server in which its layer was built.
    const context = captureContext(Context.omit(CurrentExecution)(yield* Effect.context<never>()))
    const start = Effect.gen(function*() {
      yield* startEventMaintenance(tenant, definition)
      const signal = yield* subscribeToKey(tenant, keys.signal)
      const log = yield* subscribeToKey(tenant, keys.events.appendWatch)
      const kill = yield* subscribeToKey(tenant, keys.events.killWatch)
      yield* new Runner(cursor, delivery, { signal, log, kill }, options, context).start()
    })
    yield* start.pipe(
      Effect.annotateLogs({ server, projection: name }),
      Scope.provide(yield* forkTenantScope(tenant)),
      Effect.setContext(context)
    )
  })
  return forOneTenant(`the projection ${formatValue(name)} of ${definition.name}`, Layer.effectDiscard(run))
}

/** Returns the methods `layerProjection`, `layerProjectionTx` and `layerProjectionSql` of a definition. */
export const makeProjectionMethods = (definition: Definition): ProjectionOperations<unknown, unknown> => ({
  layerProjection: (name: string, handler: unknown, options?: unknown) =>
    makeLayer(definition, [name, handler, options], (handle) => Effect.succeed(deliverAtLeastOnce(handle))),
  layerProjectionTx: (name: string, handler: unknown, options?: unknown) =>
    makeLayer(definition, [name, handler, options], (handle) => Effect.succeed(deliverInTransaction(handle))),
  layerProjectionSql: (name: string, handler: unknown, options?: unknown) =>
    makeLayer(
      definition,
      [name, handler, options],
      Effect.fnUntraced(function*(handle, tenant) {
        const { timeoutMillis } = yield* parseOptions(definition.name, SQL_RULES, options)
        const label = formatProjection(definition.name, name)
        return yield* makeSqlDelivery(tenant, label, yield* SqlClient, handle, timeoutMillis)
      }),
      SQL_RULES
    )
})
