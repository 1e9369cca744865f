/** The span in which a message is sent. The span of the message's handler is its child, in any process. */
import type * as Effect from "effect/Effect"
import { messagingOptions, traced } from "../../../base/telemetry/tracing.ts"
import {
  type AddressedServer,
  formatSpanSubject,
  type PayloadSchemas,
  serverIdentity
} from "../../storage/layout/layout.ts"

/** The operations whose messages never pass through the server's queue. */
const UNQUEUED = new Set(["priorityCall", "priorityCast", "info", "callTx"])

/** Runs `send` in the span of an operation. `tag` is absent if the operation sends several messages. */
export const inSendSpan = <A, E>(
  send: Effect.Effect<A, E>,
  recipient: AddressedServer & { readonly definition: PayloadSchemas },
  operation: string,
  tag?: string
): Effect.Effect<A, E> =>
  traced(send, () => {
    const name = `${operation === "priorityCall" ? "call" : operation} ${formatSpanSubject(recipient, tag)}`
    const attributes = tag === undefined ? serverIdentity(recipient) : { ...serverIdentity(recipient), tag }
    if (UNQUEUED.has(operation)) return { name, attributes }
    return { name, ...messagingOptions("send", attributes.server, undefined, attributes) }
  })
