/**
 * Keeps another spelling of an address from passing a guard. `authorization` reads the address as the text in the URL,
 * but a schema can decode several texts to one value, such as `7` and `07`, or `ada` and `Ada`. A guard that closes one
 * of them would let the others in.
 *
 * An address's _own spelling_ is the text to which its schema encodes it, and so the one that a derived client sends.
 *
 * 1. A number in another spelling is refused. No schema accepts `07` on purpose, and a gateway may compare the text too.
 * 2. Other schemas do accept several spellings on purpose, such as a UUID in capitals or a date without a time. Such a
 *    request runs twice, and is served only if `authorization` admits both its text and the own spelling. The own
 *    spelling alone would not do, because the guard may have closed the text that was sent.
 */
import * as Effect from "effect/Effect"
import * as Equal from "effect/Equal"
import type * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import * as HttpRouter from "effect/http/HttpRouter"
import * as HttpServerResponse from "effect/http/HttpServerResponse"
import * as Schema from "effect/Schema"
import { optionalReference } from "../../../base/runtime/optionalReference.ts"
import { InvalidTuid } from "../../../server/definition/errors/errors.ts"
import type { Exposure } from "../definition/options.ts"
import { runAndRepeat } from "./repetition.ts"

/** Where the first run of a request leaves the own spelling, if it must be authorized too. Other runs have none. */
const PendingSpelling = optionalReference<{ text?: string }>("DgenProxy/PendingSpelling")

/** Runs `request`, which includes the authorization. Runs it again with the own spelling if its handler asks for that. */
export const authorizeBothSpellings = <A, E, R>(
  { isPublic }: Exposure,
  request: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R | HttpRouter.RouteContext> =>
  isPublic ? request : Effect.flatMap(HttpRouter.RouteContext, (route) => {
    const pending: { text?: string } = {}
    return runAndRepeat(Effect.provideService(request, PendingSpelling, pending), () =>
      pending.text === undefined
        ? undefined
        : Effect.provideService(request, HttpRouter.RouteContext, {
          ...route,
          params: { ...route.params, tuid: pending.text }
        }))
  })

/** A template such as `room-7` decodes to an array of its parts. */
const hasNumber = (address: unknown): boolean =>
  [address].flat().some((part) => typeof part === "number" || typeof part === "bigint")

type Check = (
  address: unknown,
  serve: () => Effect.Effect<unknown, unknown>
) => Effect.Effect<unknown, unknown, HttpRouter.RouteContext>

/** Returns a function that serves a request for a decoded address, unless its spelling stands in the way. */
export const checkingSpelling = (endpoint: HttpApiEndpoint.Top, { server }: Exposure): Check => {
  const params = endpoint.params as Schema.Codec<{ readonly tuid: unknown }, { readonly tuid: string }>
  const [encode, decode] = [Schema.encodeUnknownEffect(params), Schema.decodeEffect(params)]

  /** Returns the own spelling if it differs from `text`. A schema has none unless its encoding reverses its decoding. */
  const findOwnSpelling = Effect.fnUntraced(function*(address: unknown, text: string | undefined) {
    const encoded = yield* encode({ tuid: address })
    return encoded.tuid !== text && Equal.equals((yield* decode(encoded)).tuid, address) ? encoded.tuid : undefined
  }, Effect.catchCause(() => Effect.undefined))

  return Effect.fnUntraced(function*(address, serve) {
    const pending = yield* PendingSpelling
    const isNumber = hasNumber(address)
    if (!isNumber && pending === undefined) return yield* serve()
    // -0 is the same tuid as 0.
    const spelling = yield* findOwnSpelling(address === 0 ? 0 : address, (yield* HttpRouter.params)["tuid"])
    if (spelling === undefined) return yield* serve()
    if (isNumber) {
      const problem = `the address must be written as ${JSON.stringify(spelling)}, so that each server has only one URL`
      return yield* new InvalidTuid({ server, problem })
    }
    pending!.text = spelling
    // The response of the second run replaces this one.
    return HttpServerResponse.empty()
  })
}
