/**
 * Lets each server be reached by only one text in a URL. `authorization` reads the address as that text, but a schema
 * can decode several texts to one value: `7`, `07` and `7e0`, or a date with and without its time. A guard that closes
 * room `7` would otherwise let the other spellings in.
 *
 * The accepted text is the one to which the schema encodes the value, and so the one that a derived client sends.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import * as HttpRouter from "effect/http/HttpRouter"
import * as Schema from "effect/Schema"
import { InvalidTuid } from "../../../server/definition/errors/errors.ts"
import type { Exposure } from "../definition/options.ts"

type Check = (address: unknown) => Effect.Effect<void, InvalidTuid, HttpRouter.RouteContext>

/** Returns the check of an endpoint's decoded address. */
export const requireOneSpelling = (endpoint: HttpApiEndpoint.Top, { isPublic, server }: Exposure): Check => {
  const encode = Schema.encodeUnknownEffect(endpoint.params as Schema.Codec<unknown, { readonly tuid: unknown }>)
  return Effect.fnUntraced(function*(address) {
    // A public group has no guard to mislead, so its schema may trim a name or accept several forms of a date. No schema
    // accepts `07` on purpose, and a gateway in front of the group may compare the text too.
    const isNumber = typeof address === "number" || typeof address === "bigint"
    if (isPublic && !isNumber) return
    const { tuid: text } = yield* HttpRouter.params
    // -0 is the same tuid as 0. A schema that cannot encode has no spelling to compare with.
    const encoded = yield* Effect.exit(encode({ tuid: address === 0 ? 0 : address }))
    if (Exit.isFailure(encoded) || encoded.value.tuid === text) return
    const spelling = JSON.stringify(encoded.value.tuid)
    const problem = `the address must be written as ${spelling}, so that each server has only one URL`
    return yield* new InvalidTuid({ server, problem })
  })
}
