/** Tests subscriptions whose access is revoked while their authorization runs. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer, Option, Schema, Stream } from "effect"
import { DgenProxy, DgenProxyServer, Tenant } from "effect-dgen"
import { HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiError, HttpApiMiddleware } from "effect/http-api"
import { RpcMiddleware, RpcTest } from "effect/rpc"
import { idle } from "../../support/idle.ts"
import { Room, Rooms, sayIn } from "./rooms.ts"
import { createImpatientServer, get } from "./serverSentEvents.ts"
import { Url } from "./support.ts"

/** The user's membership, and what happens after each successful check of it. */
class Access extends Context.Service<Access, {
  isMember: boolean
  afterChecks: Array<Effect.Effect<unknown, unknown, any>>
  held: number
  tickets: number
}>()("test/Access") {}

class Login extends HttpApiMiddleware.Service<Login>()("test/race/Login", { error: HttpApiError.Forbidden }) {}
class RpcLogin extends RpcMiddleware.Service<RpcLogin>()("test/race/RpcLogin", { error: HttpApiError.Forbidden }) {}

/** Admits a member with a one-time ticket, who may have one request at a time. */
const authorize = Effect.map(Effect.context<Access>(), (context) => {
  const access = Context.get(context, Access)
  const check = Effect.gen(function*() {
    const hasTicket = yield* DgenProxyServer.oncePerRequest("ticket", Effect.sync(() => access.tickets-- > 0))
    if (!hasTicket || !access.isMember || access.held > 0) return yield* new HttpApiError.Forbidden()
    yield* Effect.acquireRelease(Effect.sync(() => access.held++), () => Effect.sync(() => access.held--))
    yield* Effect.orDie(Effect.provideContext(access.afterChecks.shift() ?? Effect.void, context))
  }) as Effect.Effect<void, HttpApiError.Forbidden>
  return <A, E, R>(handler: Effect.Effect<A, E, R>) => Effect.andThen(check, handler)
})

const group = {
  views: { text: Schema.String },
  events: Schema.String,
  tuid: { schema: Schema.String, toTuid: (name: string) => [name] }
} as const
const expose = (text: string) => text === "unreadable" ? assert.fail(text) : text
const functions = { views: { text: expose }, events: expose }

const Api = HttpApi.make("race").add(DgenProxy.toHttpApiGroup("rooms", Room, { ...group, authorization: Login }))
const Rpcs = DgenProxy.toRpcGroup(Room, { ...group, authorization: RpcLogin })
const Routes = Layer.provide(HttpApiBuilder.layer(Api), DgenProxyServer.layerHttpApi(Api, "rooms", Room, functions))

const Server = Layer.effect(Url, HttpServer.addressFormattedWith(Effect.succeed)).pipe(
  Layer.merge(HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true })),
  Layer.merge(DgenProxyServer.layerRpcHandlers(Room, functions)),
  Layer.provideMerge(Layer.merge(Layer.effect(Login, authorize), Layer.effect(RpcLogin, authorize))),
  Layer.provide(
    NodeHttpServer.layer(createImpatientServer, { port: 0, host: "127.0.0.1", disablePreemptiveShutdown: true })
  ),
  Layer.provideMerge(Layer.sync(Access, () => ({ isMember: true, afterChecks: [], held: 0, tickets: 1 }))),
  Layer.provideMerge(Rooms)
)

const overHttp = Effect.fnUntraced(function*(path: string) {
  const { next, status } = yield* get(path)
  return status === 403 ? "Forbidden" : /^data: "(.*)"$/m.exec(yield* next)?.[1]
})

const overRpc = <E extends { readonly _tag: string }>(stream: Stream.Stream<unknown, E>) =>
  Effect.match(Stream.runHead(stream), {
    onSuccess: (head) => Option.getOrUndefined(head) ?? undefined,
    onFailure: ({ _tag }) => _tag
  })

const rpc = RpcTest.makeClient(Rpcs)

/** Each returns the first text that it receives, its refusal, or `undefined` if it ends without a text. */
const SUBSCRIPTIONS: Record<string, Effect.Effect<unknown, never, any>> = {
  "a view over HTTP": overHttp("/text/a/changes"),
  "a log over HTTP": overHttp("/events/a"),
  "a view over RPC": Effect.flatMap(rpc, (client) => overRpc(client["Room.textChanges"]({ tuid: "a" }))),
  "a log over RPC": Effect.flatMap(
    rpc,
    (client) => overRpc(Stream.map(client["Room.events"]({ tuid: "a" }), ({ event }) => event))
  )
}

const REVOCATIONS: Record<string, Effect.Effect<unknown, unknown, any>> = {
  endSubscriptionsTx: Tenant.transact(Room.endSubscriptionsTx({ tuid: ["a"] })),
  "a purge": Room.purge({ prefix: ["a"] })
}

const test = (title: string, body: Effect.Effect<void, unknown, any>) =>
  it.effect(title, () => body.pipe(Effect.scoped, Effect.provide(Server)) as Effect.Effect<void, unknown>)

for (const [subscription, subscribe] of Object.entries(SUBSCRIPTIONS)) {
  describe(subscription, () => {
    for (const [revocation, revoke] of Object.entries(REVOCATIONS)) {
      for (const [check, earlierChecks] of [["first", []], ["second", [Effect.void]]] as const) {
        test(
          `${subscription} delivers nothing if ${revocation} follows its ${check} authorization at once`,
          Effect.gen(function*() {
            const access = yield* Access
            yield* sayIn("a", "first")
            const expel = Effect.all([Effect.sync(() => access.isMember = false), revoke, sayIn("a", "secret")])
            access.afterChecks.push(...earlierChecks, expel)
            const received = yield* subscribe
            assert.isEmpty(access.afterChecks)
            if (check === "first") assert.strictEqual(received, "Forbidden")
            else assert.notStrictEqual(received, "secret")
          })
        )
      }
    }

    test(
      `${subscription} whose first read fails delivers nothing of a later server`,
      Effect.gen(function*() {
        const { afterChecks } = yield* Access
        yield* sayIn("a", "unreadable")
        afterChecks.push(Effect.void, Effect.all([REVOCATIONS["a purge"]!, sayIn("a", "secret"), idle]))
        assert.notStrictEqual(yield* subscribe, "secret")
      })
    )

    test(
      `a one-time ticket opens ${subscription} once`,
      Effect.gen(function*() {
        yield* sayIn("a", "first")
        assert.strictEqual(yield* Effect.scoped(subscribe), "first")
        assert.strictEqual((yield* Access).tickets, 0)
        assert.strictEqual(yield* subscribe, "Forbidden")
        assert.strictEqual((yield* Access).tickets, -1)
      })
    )

    test(
      `a member receives ${subscription} of a server that is created during the authorization`,
      Effect.gen(function*() {
        const { afterChecks } = yield* Access
        afterChecks.push(sayIn("a", "new"))
        assert.strictEqual(yield* subscribe, "new")
      })
    )
  })
}
