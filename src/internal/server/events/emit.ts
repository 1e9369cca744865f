/** Validates, encodes and appends events. An invalid event is rejected before anything is written. */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import { traced } from "../../base/telemetry/tracing.ts"
import { dieIfAborted } from "../../queue/queue.ts"
import { CurrentTenantStarter } from "../../store/tenant/tasks.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { forbidInHandler } from "../../store/transaction/handlerGuard.ts"
import { withAttempt } from "../../store/transaction/service.ts"
import { MAX_MESSAGE_BYTES } from "../client/enqueue.ts"
import { checkPayloadSize, invalidPayload } from "../client/payloadErrors.ts"
import { hasGuest } from "../client/route.ts"
import type { ClientTarget } from "../client/target.ts"
import type { InvalidOption } from "../definition/errors.ts"
import type { Definition, EventLogDefinition } from "../definition/model.ts"
import { invalidOption } from "../definition/parse.ts"
import { serverIdentity } from "../storage/layout.ts"
import { declareEventSecrets, hasSecretEvents } from "../storage/manifest.ts"
import { type EncodedEvent, encodeEvent } from "./entry.ts"
import { getEventLogKeys } from "./layout.ts"
import { appendEvent } from "./log.ts"
import { startEventMaintenance } from "./maintenance.ts"
import { getEventMetrics } from "./metrics.ts"

/** Estimated transaction size of an append, apart from the event and the tuid, in bytes. */
const APPEND_OVERHEAD_BYTES = 500

/** Estimated number of times that the tuid counts in an append's keys, values and conflict ranges. */
const TUID_COPIES = 8

/** Fails if a definition has no event log. Only untyped code gets this far with one. */
export const requireEvents = ({ events, name }: Definition): Effect.Effect<EventLogDefinition, InvalidOption> =>
  events === undefined
    ? invalidOption(name, "events", "must be set in the definition to use its event log")
    : Effect.succeed(events)

const encode = Effect.fnUntracedEager(function*(definition: Definition, tuid: Tuple.Tuple, event: unknown) {
  const server = { definition, keys: { tuid } }
  const encoded = encodeEvent(yield* requireEvents(definition), event)
  if (Result.isFailure(encoded)) return yield* invalidPayload(server, "event", encoded.failure)
  yield* Effect.fromResult(checkPayloadSize(server, "event", encoded.success.contents, MAX_MESSAGE_BYTES))
  return encoded.success
})

const append = (
  tx: Attempt,
  definition: Definition,
  tuid: Tuple.Tuple,
  encoded: EncodedEvent,
  context: Context.Context<never>
): void => {
  appendEvent(tx, getEventLogKeys(tx.prefix, definition.name, tuid), encoded)
  tx.onCommit.push(() => recordMetricSync(getEventMetrics(definition.name).emitted, 1, context))
  const isLeftToHosts = hasGuest(tx.keyspace, definition.name)
  if (definition.events!.retentionMillis === Infinity || isLeftToHosts) return
  const startTask = Context.get(tx.keyspace.services, CurrentTenantStarter)
  startTask?.(definition.events!, (tenant) => startEventMaintenance(tenant, definition))
}

/** Appends an event in the current transaction. */
export const emitTx = (definition: Definition, tuid: Tuple.Tuple, event: unknown) =>
  withAttempt(Effect.fnUntracedEager(function*(tx, context) {
    const encoded = yield* encode(definition, tuid, event)
    yield* declareEventSecrets(tx, definition)
    append(tx, definition, tuid, encoded, context)
    yield* dieIfAborted(tx)
  }))

/** Appends an event in a transaction that other emits and enqueues may share. */
export const emit = (target: ClientTarget, event: unknown) => {
  const { definition, keys, tenant } = target
  const commit = (encoded: EncodedEvent, context: Context.Context<never>) =>
    tenant.enqueueBatcher.enqueue(
      encoded.contents.length + APPEND_OVERHEAD_BYTES + TUID_COPIES * keys.prefix.length,
      (tx) => append(tx, definition, keys.tuid, encoded, context),
      hasSecretEvents(definition) ? { keys: [], run: (tx) => declareEventSecrets(tx, definition) } : undefined,
      keys.prefixString
    )
  const run = Effect.contextWith((context: Context.Context<never>) =>
    Effect.flatMap(encode(definition, keys.tuid, event), (encoded) => commit(encoded, context))
  )
  return forbidInHandler("emit", traced(run, "DgenServer.emit", () => ({ attributes: serverIdentity(target) })))
}
