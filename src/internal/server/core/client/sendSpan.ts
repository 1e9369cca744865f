/** The span in which a message is sent. The span of the message's handler is its child, in any process. */
import type * as Effect from "effect/Effect"
import { traced } from "../../../base/telemetry/tracing.ts"
import { type AddressedServer, serverIdentity } from "../../storage/layout.ts"

/** Runs `send` in a span that is named after the operation. `tag` is absent if the operation sends several messages. */
export const inSendSpan = <A, E>(
  send: Effect.Effect<A, E>,
  recipient: AddressedServer,
  operation: string,
  tag?: string
): Effect.Effect<A, E> =>
  traced(send, `DgenServer.${operation}`, () => ({
    attributes: tag === undefined ? serverIdentity(recipient) : { ...serverIdentity(recipient), tag }
  }))
