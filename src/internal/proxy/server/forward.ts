/**
 * A request from outside on its way to a server: its address becomes a tuid, it gets its key, and it waits as every call
 * does, for a bounded time. Who goes away before the answer takes the waiting along.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Headers from "effect/http/Headers"
import type { Tenant } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { asEffect, type Exposure } from "../definition/options.ts"
import { sanitizeCause } from "./sanitizeErrors.ts"

/** A service class, as far as requests need it. */
export interface ForwardTarget {
  readonly client: (address: { readonly tuid: Tuple.Tuple }) => Effect.Effect<
    {
      readonly call: (tag: string, payload: unknown, options: object) => Effect.Effect<unknown, unknown>
      readonly cast: (tag: string, payload: unknown, options: object) => Effect.Effect<void, unknown>
    },
    unknown,
    Tenant
  >
}

/** What came from outside. */
export interface IncomingRequest {
  readonly address: unknown
  readonly payload: unknown
  readonly headers: Headers.Headers
}

/** The header that tells a request from every other one. */
const KEY_HEADER = "idempotency-key"

/** Passes a request on, with the services of the layer that serves. Fails with what may be told outside. */
export const forward = (
  service: ForwardTarget,
  tenant: Context.Context<Tenant>,
  exposure: Exposure,
  incoming: IncomingRequest
): Effect.Effect<unknown, unknown> => {
  const { kind, server, tag, timeout } = exposure
  const { address, headers, payload } = incoming
  const send = Effect.gen(function*() {
    const tuid = yield* asEffect(exposure.toTuid(address))
    const key = yield* asEffect(exposure.idempotencyKey?.({ tag, address, payload, headers }))
    const client = yield* Effect.provideContext(service.client({ tuid }), tenant)
    return kind === "call"
      ? yield* client.call(tag, payload, { idempotencyKey: key, timeout })
      : yield* client.cast(tag, payload, { idempotencyKey: key })
  })
  return Effect.catchCause(
    send,
    (cause) => Effect.flatMap(sanitizeCause({ server, tag, address, key: headers[KEY_HEADER] }, cause), Effect.fail)
  ) as Effect.Effect<unknown, unknown>
}
