/** Tests that another spelling of an address cannot pass a guard which compares the text in the URL. */
import { assert, it } from "@effect/vitest"
import { Effect, Equal, Layer, Logger, Schema, SchemaTransformation } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiError, HttpApiMiddleware } from "effect/http-api"

class Room extends DgenServer.Service<Room>()("Room", {
  hosted: true,
  state: Schema.Int,
  events: Schema.Int,
  messages: { Read: DgenServer.call({ success: Schema.Int }), Knock: DgenServer.cast() }
}) {}

const RoomHost = Room.layerHost(Room.behaviour({
  init: Effect.succeed(0),
  handlers: { Read: (_, n) => DgenServer.reply(n, n + 1), Knock: (_, n) => DgenServer.noReply(n + 1) }
}))

class Guard extends HttpApiMiddleware.Service<Guard>()("Guard", { error: HttpApiError.Forbidden }) {}

type Check = (text: string) => Effect.Effect<void, HttpApiError.Forbidden>

const closing = (closed: string): Check => (text) =>
  text === closed ? Effect.fail(new HttpApiError.Forbidden()) : Effect.void

const open: Check = () => Effect.void

const ROUTES = ["POST /read/:", "POST /knock/:", "GET /count/:", "GET /count/:/changes", "GET /events/:"]

/** Serves the rooms with an address schema. Returns a function that sends a request to each route. */
const serve = Effect.fnUntraced(function*(schema: Schema.Codec<any, any>, check: Check | "public") {
  const addresses: Array<unknown> = []
  const toTuid = (address: unknown) => {
    addresses.push(address)
    return ["room"]
  }
  const guard = Layer.succeed(
    Guard,
    (handler) => Effect.andThen(Effect.flatMap(HttpRouter.params, ({ tuid }) => (check as Check)(tuid!)), handler)
  )
  const Api = HttpApi.make("chat").add(DgenProxy.toHttpApiGroup("rooms", Room, {
    messages: ["Read", "Knock"],
    views: { count: Schema.Int },
    events: Schema.Int,
    tuid: { schema, toTuid },
    authorization: (check === "public" ? check : Guard) as typeof Guard
  }))
  const routes = HttpApiBuilder.layer(Api).pipe(
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "rooms", Room, { views: { count: (n) => n }, events: (n) => n })),
    Layer.provide([RoomHost, HttpServer.layerServices, guard]),
    Layer.provide(Layer.provide(Tenant.layer(["rooms"]), MemoryBackend.layer)),
    Layer.provideMerge(Logger.layer([]))
  )
  const { handler } = yield* Effect.acquireRelease(
    Effect.sync(() => HttpRouter.toWebHandler(routes, { disableLogger: true })),
    ({ dispose }) => Effect.promise(dispose)
  )
  const request = (text: string) =>
    Effect.forEach(ROUTES, (route) =>
      Effect.promise(async () => {
        const [method, path] = route.split(" ") as [string, string]
        const response = await handler(
          new Request(`http://localhost${path.replace(":", encodeURIComponent(text))}`, { method })
        )
        if (!response.ok) return `${response.status} ${await response.text()}`
        await response.body?.cancel()
        return "served"
      }))
  return Object.assign(request, { addresses })
})

const LowerCase = Schema.String.pipe(Schema.decode(SchemaTransformation.toLowerCase()))

const NUMBERS = [
  ["an integer", Schema.Int, "7", ["07", "7.0", "7e0", "+7", "70e-1"]],
  ["zero", Schema.Int, "0", ["-0", "00"]],
  ["a fraction", Schema.Finite, "0.5", [".5", "0.50"]],
  ["a number from a string", Schema.FiniteFromString, "7", ["0x7", " 7", "07"]],
  ["a bigint", Schema.BigInt, "7", ["07"]],
  ["a number in a union", Schema.Union([Schema.Int, Schema.Literal("lobby")]), "7", ["07"]],
  ["a template with a number", Schema.TemplateLiteralParser(["room-", Schema.Int]), "room-7", ["room-07"]]
] as const

const OTHERS = [
  ["a UTC time", Schema.DateTimeUtcFromString, "2030-01-01T00:00:00.000Z", ["2030-01-01"]],
  ["a date", Schema.DateFromString, "2030-01-01T00:00:00.000Z", ["2030-01-01", "2030-01-01T01:00:00+01:00"]],
  ["bytes", Schema.Uint8ArrayFromHex, "ab", ["AB"]],
  ["a trimmed string", Schema.Trim, "ada", [" ada"]],
  ["a lower-cased string", LowerCase, "ada", ["Ada"]]
] as const

const assertServed = (answers: ReadonlyArray<string>) => assert.deepStrictEqual(answers, ROUTES.map(() => "served"))

for (const [kind, schema, accepted, others] of NUMBERS) {
  it.live(`only one spelling of ${kind} reaches a server that has a guard, and the others get 400`, () =>
    Effect.gen(function*() {
      const request = yield* serve(schema, open)
      assertServed(yield* request(accepted))
      for (const text of others) {
        for (const answer of yield* request(text)) {
          assert.match(answer, /^400 .*InvalidTuid/, text)
          assert.include(answer, `must be written as \\"${accepted}\\"`, text)
        }
      }
    }))
}

for (const [kind, schema, encoded, others] of OTHERS) {
  it.live(`another spelling of ${kind} is served once, unless the guard refuses it or the encoded spelling`, () =>
    Effect.gen(function*() {
      const address = Schema.decodeUnknownSync(schema as Schema.Codec<unknown, string>)(encoded)
      for (const text of others) {
        const request = yield* serve(schema, closing("another room"))
        assertServed(yield* request(text))
        assert.lengthOf(request.addresses, ROUTES.length)
        for (const each of request.addresses) assert.isTrue(Equal.equals(each, address))
        for (const closed of [encoded, text]) {
          const refused = yield* serve(schema, closing(closed))
          for (const answer of yield* refused(text)) assert.match(answer, /^403 /, text)
          assert.isEmpty(refused.addresses)
        }
      }
    }))
}

it.live("a step in oncePerRequest runs once, although both spellings of an address are authorized", () =>
  Effect.gen(function*() {
    let redeemed = 0
    const redeem = DgenProxyServer.oncePerRequest("ticket", Effect.sync(() => void redeemed++))
    assertServed(yield* (yield* serve(LowerCase, () => redeem))("Ada"))
    assert.strictEqual(redeemed, ROUTES.length)
  }))

it.live("an address whose schema's encoding does not reverse its decoding reaches its own server", () =>
  Effect.gen(function*() {
    const prefix = SchemaTransformation.transform({ decode: (name: string) => `room:${name}`, encode: (id) => id })
    const request = yield* serve(Schema.String.pipe(Schema.decode(prefix)), open)
    assertServed(yield* request("lunch"))
    assert.deepStrictEqual(request.addresses, ROUTES.map(() => "room:lunch"))
  }))

it.live("a public group refuses other spellings only of a number", () =>
  Effect.gen(function*() {
    for (const answer of yield* (yield* serve(Schema.Int, "public"))("07")) assert.match(answer, /^400 /)
    assertServed(yield* (yield* serve(LowerCase, "public"))("Ada"))
  }))

it.live("a string reaches its server whatever it looks like", () =>
  Effect.gen(function*() {
    const request = yield* serve(Schema.String, open)
    for (const text of ["07", "Ada Lovelace", "ü%7/"]) assertServed(yield* request(text))
  }))
