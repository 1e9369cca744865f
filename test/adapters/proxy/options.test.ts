/** Tests the runtime validation of proxy options for untyped callers, when a group is created or served. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Schema, SchemaAST } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import * as Protocol from "effect-dgen/Protocol"
import { HttpApi, HttpApiEndpoint, HttpApiGroup, HttpApiMiddleware } from "effect/http-api"
import { Rpc, RpcGroup, RpcTest } from "effect/rpc"
import { declaredErrors } from "../../../src/internal/adapters/proxy/definition/errors.ts"

const messages = {
  Add: Protocol.cast({ payload: { sku: Schema.String } }),
  add: Protocol.cast(),
  "a/b": Protocol.cast(),
  Tick: Protocol.info()
}

class Cart extends DgenServer.Service<Cart>()("Cart", { hosted: true, state: Schema.Int, messages }) {}
class Other
  extends DgenServer.Service<Other>()("Other", { hosted: true, state: Schema.Int, messages: { Add: messages.Add } })
{}
class Auth extends HttpApiMiddleware.Service<Auth>()("test/Auth") {}

const validOptions = {
  messages: ["Add"],
  tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
  authorization: "public"
}

const toRpcGroup = DgenProxy.toRpcGroup as (definition: unknown, options?: unknown) => RpcGroup.RpcGroup<any>
const toHttpApiGroup = DgenProxy.toHttpApiGroup as unknown as (
  name: string,
  definition: unknown,
  options?: unknown
) => unknown

const invalidOptions: ReadonlyArray<readonly [title: string, options: unknown, problem: RegExp]> = [
  ["missing options", undefined, /Cart: the options must be an object, not undefined/],
  [
    "a missing authorization",
    { ...validOptions, authorization: undefined },
    /Cart: authorization must be a class created with Rpc/
  ],
  ["an unknown string as authorization", { ...validOptions, authorization: "anonymous" }, /or "public", not anonymous/],
  ["true as authorization", { ...validOptions, authorization: true }, /authorization must be/],
  [
    "HTTP middleware as authorization",
    { ...validOptions, authorization: Auth },
    /authorization must be a class created with RpcMiddleware/
  ],
  ["missing messages", { ...validOptions, messages: undefined }, /messages must be an array of tags, not undefined/],
  ["a string as messages", { ...validOptions, messages: "Add" }, /messages must be an array of tags, not Add/],
  ["an unknown message tag", { ...validOptions, messages: ["Added"] }, /Added is not a call or cast of this server/],
  [
    "an Object.prototype member as a message tag",
    { ...validOptions, messages: ["constructor"] },
    /constructor is not a call or cast of this server/
  ],
  ["an info message", { ...validOptions, messages: ["Tick"] }, /Tick is not a call or cast of this server/],
  [
    "a missing tuid",
    { ...validOptions, tuid: undefined },
    /tuid must be an object with a schema and a toTuid function/
  ],
  [
    "a tuid without toTuid",
    { ...validOptions, tuid: { schema: Schema.String } },
    /tuid must be an object with a schema and a toTuid function/
  ],
  [
    "an idempotencyKey that is not a function",
    { ...validOptions, idempotencyKey: "header" },
    /idempotencyKey must be a function or "ignore", not header/
  ],
  [
    "a misspelt fromRequest, which would leave its field to the client",
    { ...validOptions, fromReqest: { sku: () => "trusted" } },
    /Cart: fromReqest is not a known option. Did you mean fromRequest\?/
  ],
  ["a negative timeout", { ...validOptions, timeout: -1 }, /timeout must be a positive duration, not -1/],
  ...["*", "null", "https://*.example.com", "https://example.com/", "example.com"].map((origin) =>
    [`the allowed origin ${origin}`, { ...validOptions, allowedOrigins: [origin] }, /allowedOrigins must be/] as const
  ),
  ["a maxBodyBytes of zero", { ...validOptions, maxBodyBytes: 0 }, /maxBodyBytes must be a positive integer, not 0/],
  [
    "a bodyTimeout that is not a duration",
    { ...validOptions, bodyTimeout: "soon" },
    /bodyTimeout must be a positive duration, not soon/
  ]
]

describe("group options", () => {
  for (const [title, options, problem] of invalidOptions) {
    it(`toRpcGroup rejects ${title}`, () => assert.throws(() => toRpcGroup(Cart, options), problem))
  }
  it("toHttpApiGroup rejects invalid or colliding path segments and a missing authorization", () => {
    assert.throws(
      () => toHttpApiGroup("carts", Cart, { ...validOptions, messages: ["a/b"] }),
      /the tag "a\/b" is not a valid path segment/
    )
    assert.throws(
      () => toHttpApiGroup("carts", Cart, { ...validOptions, messages: ["Add", "add"] }),
      /two messages have the path \/add/
    )
    assert.throws(
      () => toHttpApiGroup("carts", Cart, { ...validOptions, authorization: undefined }),
      /HttpApiMiddleware.Service/
    )
  })
  it("toRpcGroup rejects a value that is not a definition or protocol", () => {
    for (const definition of [undefined, null, {}, "Cart", class Cart {}]) {
      assert.throws(() => toRpcGroup(definition, validOptions), /is not a server definition or protocol/)
    }
  })
  it("a group may list a message twice", () => {
    assert.strictEqual(toRpcGroup(Cart, { ...validOptions, messages: ["Add", "Add"] }).requests.size, 1)
  })
})

describe("protocols", () => {
  it("Protocol.make requires a name and valid messages", () => {
    const make = Protocol.make as (name: unknown, options?: unknown) => unknown
    assert.throws(() => make("", { messages }), /Protocol.make: the name must be a non-empty string/)
    assert.throws(() => make("Cart"), /Cart: the definition must be an object/)
    assert.throws(() => make("Cart", { messages: { Add: {} } }), /"Add" must be defined with/)
  })
  it("a server defined from a protocol requires options and cannot declare its own messages", () => {
    const CartProtocol = Protocol.make("Cart", { messages })
    const service = DgenServer.Service<never>() as (protocol: unknown, options?: unknown) => unknown
    assert.throws(
      () => service(CartProtocol, { state: Schema.Int, messages }),
      /the protocol already defines the messages/
    )
    assert.throws(() => service(CartProtocol), /Cart: the definition must be an object/)
  })
})

describe("declared errors", () => {
  class Paid extends Schema.TaggedError<Paid>()("Paid", {}, { httpApiStatus: 402 }) {}
  class Gone extends Schema.TaggedError<Gone>()("Gone", {}, { httpApiStatus: 418 }) {}
  class Busy extends Schema.TaggedError<Busy>()("Busy", {}) {}
  const statuses = (error: Schema.Top) =>
    declaredErrors(error).map((each) => SchemaAST.resolveAt<number>("httpApiStatus")(each.ast))

  it("a declared error uses the outermost status annotation, or 409 if it has none", () => {
    assert.deepStrictEqual(statuses(Schema.Never), [])
    assert.deepStrictEqual(statuses(Busy), [409])
    assert.deepStrictEqual(statuses(Paid), [402])
    assert.deepStrictEqual(statuses(Schema.Union([Paid, Busy])), [402, 409])
    assert.deepStrictEqual(statuses(Schema.Union([Schema.Union([Paid, Gone]), Busy])), [402, 418, 409])
    assert.deepStrictEqual(statuses(Schema.Union([Busy, Busy])), [409])
    assert.deepStrictEqual(statuses(Schema.Literals(["a", "b"])), [409])
    assert.deepStrictEqual(statuses(Schema.Union([Paid, Busy]).annotate({ httpApiStatus: 400 })), [400])
  })
})

describe("handler layers", () => {
  const Store = Tenant.layer(["options"]).pipe(Layer.provide(MemoryBackend.layer))
  const formatDefect = (exit: Exit.Exit<unknown, unknown>) =>
    Exit.isFailure(exit) ? String(Cause.squash(exit.cause)) : ""

  it.live("layerHttpApi rejects a group that was not created for its server", () =>
    Effect.gen(function*() {
      const group = HttpApiGroup.make("carts").add(HttpApiEndpoint.post("Add", "/add"))
      const foreign = HttpApi.make("api").add(group)
      const none = yield* Effect.exit(Layer.build(DgenProxyServer.layerHttpApi(foreign, "carts", Cart)))
      assert.include(formatDefect(none), "Add of carts was not created by DgenProxy.toHttpApiGroup for Cart")
      const api = HttpApi.make("api").add(
        DgenProxy.toHttpApiGroup("carts", Cart, {
          messages: ["Add"],
          tuid: { schema: Schema.String, toTuid: (name) => [name] },
          authorization: "public"
        })
      )
      const wrong = yield* Effect.exit(Layer.build(DgenProxyServer.layerHttpApi(api, "carts", Other)))
      assert.include(formatDefect(wrong), "Add of carts was not created by DgenProxy.toHttpApiGroup for Other")
    }).pipe(Effect.scoped, Effect.provide(Store)))
  it.live("layerRpcHandlers rejects an RPC with a matching name that toRpcGroup did not create", () =>
    Effect.gen(function*() {
      const group = RpcGroup.make(Rpc.make("Cart.Add", { payload: { tuid: Schema.String } }))
      const client = yield* RpcTest.makeClient(group).pipe(Effect.provide(DgenProxyServer.layerRpcHandlers(Cart)))
      const exit = yield* Effect.exit(client["Cart.Add"]({ tuid: "a" }))
      assert.include(formatDefect(exit), "Cart.Add was not created by DgenProxy.toRpcGroup")
    }).pipe(Effect.scoped, Effect.provide(Store)))
})
