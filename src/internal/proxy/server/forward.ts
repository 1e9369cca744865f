/**
 * Forwards a request to its server: converts the address to a tuid, computes the idempotency key and sends the message.
 * A call waits for its reply with the usual timeout, and stops waiting if the client disconnects.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Headers from "effect/http/Headers"
import type { Tenant } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { asEffect, type Exposure } from "../definition/options.ts"
import { sanitizeCause } from "./sanitizeErrors.ts"

/** The part of a service class that forwarding uses. */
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

export interface IncomingRequest {
  readonly address: unknown
  readonly payload: unknown
  readonly headers: Headers.Headers
}

const KEY_HEADER = "idempotency-key"

/** Forwards a request, using the tenant of the serving layer. Fails only with sanitized errors. */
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
