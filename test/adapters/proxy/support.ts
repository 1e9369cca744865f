/** A loopback test server that exposes servers as HTTP endpoints and as RPCs over HTTP and WebSocket. */
import { NodeHttpServer } from "@effect/platform-node"
import { Cause, Context, DateTime, Effect, Layer, Logger, Redacted, Schema } from "effect"
import {
  type Backend,
  type BackendError,
  DgenProxy,
  DgenProxyServer,
  DgenServer,
  MemoryBackend,
  Tenant,
  Tuple
} from "effect-dgen"
import { HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiError, HttpApiMiddleware, HttpApiSecurity } from "effect/http-api"
import { RpcMiddleware, RpcSerialization, RpcServer } from "effect/rpc"
import { createServer } from "node:http"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { until } from "../../support/until.ts"
import { accountAddress, AccountProtocol, Frozen, Overdrawn, PublicAccountRpcs } from "./protocols.ts"

/** The name of the authenticated user. A token has the form `token-of-<name>`. */
export class CurrentUser extends Context.Service<CurrentUser, string>()("test/CurrentUser") {}

const parseToken = (token: string): string | undefined => /^token-of-(\w+)$/.exec(token)?.[1]

export class Bearer extends HttpApiMiddleware.Service<Bearer, { provides: CurrentUser }>()("test/Bearer", {
  error: HttpApiError.UnauthorizedNoContent,
  security: { bearer: HttpApiSecurity.bearer }
}) {}

export const BearerLive = Layer.succeed(Bearer, {
  bearer: (handler, { credential }) => {
    const user = parseToken(Redacted.value(credential))
    return user === undefined
      ? Effect.fail(new HttpApiError.Unauthorized())
      : Effect.provideService(handler, CurrentUser, user)
  }
})

export class Denied extends Schema.TaggedError<Denied>()("Denied", {}) {}

export class RpcBearer extends RpcMiddleware.Service<RpcBearer, { provides: CurrentUser }>()("test/RpcBearer", {
  error: Denied
}) {}

export const RpcBearerLive = Layer.succeed(RpcBearer, (handler, { headers }) => {
  const user = parseToken((headers["authorization"] ?? "").replace("Bearer ", ""))
  return user === undefined ? Effect.fail(new Denied()) : Effect.provideService(handler, CurrentUser, user)
})

export class Account extends DgenServer.Service<Account>()(AccountProtocol, {
  hosted: true,
  state: Schema.Struct({
    notes: Schema.Array(Schema.String),
    balance: Schema.Int,
    frozen: Schema.optionalKey(Schema.DateTimeUtcFromString)
  })
}) {}

const SINCE = DateTime.makeUnsafe("2026-01-01T00:00:00Z")

/** The number of times that the `Withdraw` handler ran. */
export class HandlerCounts extends Context.Service<HandlerCounts, { withdrawals: number }>()("test/HandlerCounts") {}

/** Counts the pending calls of this process and the waiting markers of an account. */
export const countWaiting = Effect.fnUntraced(function*(tuid: Tuple.Tuple) {
  const tenant = yield* CurrentTenant
  const keys = new ServerKeys(tenant.prefix, tuid, { name: "Account", hosted: true } as never)
  const { begin, end } = Tuple.range([], keys.waiting)
  const rows = yield* Tenant.transact(
    Effect.flatMap(CurrentAttempt, (tx) => tx.getRange(begin, end, { limit: 100 }))
  )
  const calls = Array.from({ length: 10_000 }, (_, id) => id).filter((id) =>
    tenant.pendingReplies.has(tenant.instance, id)
  )
  return { calls: calls.length, rows: rows.length }
})

/** Polls until exactly `count` calls are waiting for an account. */
export const untilWaiting = (tuid: Tuple.Tuple, count: number) =>
  until(countWaiting(tuid), ({ calls, rows }) => calls === count && rows === count)

const makeBehaviour = (counts: HandlerCounts["Service"]) =>
  Account.behaviour({
    init: Effect.succeed({ notes: [], balance: 100 }),
    handlers: {
      Put: ({ note }, state) => DgenServer.noReply({ ...state, notes: [...state.notes, note] }),
      Notes: (_, state) => DgenServer.reply(state.notes, state),
      Withdraw: Effect.fnUntraced(function*({ amount }, state) {
        counts.withdrawals++
        if (state.frozen !== undefined) return yield* new Frozen({ since: state.frozen })
        if (amount > state.balance) return yield* new Overdrawn({ balance: state.balance })
        const balance = state.balance - amount
        return DgenServer.reply({ balance, by: "account" }, { ...state, balance })
      }),
      Freeze: (_, state) => DgenServer.reply(undefined, { ...state, frozen: SINCE }),
      Echo: (text, state) => DgenServer.reply(text, state),
      Crash: () => Effect.die(new Error("an internal secret")),
      BadReply: (_, state) => DgenServer.reply("not a number" as never, state),
      Stop: (_, state) => DgenServer.stop("an internal secret", state),
      Wait: (_, state) => DgenServer.noReply(state),
      Secret: (_, state) => DgenServer.reply("the secret", state),
      Wipe: () => DgenServer.noReply(DgenServer.terminate),
      Tick: (_, state) => DgenServer.noReply(state)
    }
  })

/** A server with a queue limit of 1 and no host. */
export class Full extends DgenServer.Service<Full>()("Full", {
  hosted: true,
  state: Schema.Int,
  messages: { Push: DgenServer.cast(), Ask: DgenServer.call({ payload: { n: Schema.Int } }) },
  maxQueueLength: 1
}) {}

/** A second definition whose servers have the same tuids as accounts. */
export class Sibling extends DgenServer.Service<Sibling>()("Sibling", {
  hosted: true,
  state: Schema.Int,
  messages: { Ask: DgenServer.call() }
}) {}

const idempotencyKey = DgenProxy.idempotencyKeyFromHeader(CurrentUser)

export class Api extends HttpApi.make("accounts").add(
  DgenProxy.toHttpApiGroup("accounts", Account, {
    messages: ["Put", "Notes", "Withdraw", "Freeze", "Echo", "Crash", "BadReply", "Stop", "Wait", "Wipe"],
    tuid: accountAddress,
    authorization: Bearer,
    idempotencyKey,
    timeout: "10 minutes"
  }).prefix("/accounts"),
  // A small body limit and short timeouts.
  DgenProxy.toHttpApiGroup("quick", Account, {
    messages: ["Echo", "Wait", "Put"],
    tuid: { schema: Schema.Int, toTuid: (n) => ["quick", n] },
    authorization: "public",
    timeout: "100 millis",
    maxBodyBytes: 100,
    bodyTimeout: "200 millis"
  }).prefix("/quick"),
  // The same body limit without the short timeouts.
  DgenProxy.toHttpApiGroup("small", Account, {
    messages: ["Echo"],
    tuid: { schema: Schema.Int, toTuid: (n) => ["small", n] },
    authorization: "public",
    timeout: "10 minutes",
    maxBodyBytes: 100,
    bodyTimeout: "10 minutes"
  }).prefix("/small"),
  // A body limit above the store's limit for a message.
  DgenProxy.toHttpApiGroup("large", Account, {
    messages: ["Put"],
    tuid: accountAddress,
    authorization: "public",
    maxBodyBytes: 10_000_000
  }).prefix("/large"),
  DgenProxy.toHttpApiGroup("full", Full, {
    messages: ["Push", "Ask"],
    tuid: { schema: Schema.String, toTuid: (name) => name === "throws" ? throws() : ["full", name] },
    idempotencyKey: ({ headers }) => headers["idempotency-key"],
    authorization: "public"
  }).prefix("/full"),
  // The same tuids as the `accounts` group, but another definition.
  DgenProxy.toHttpApiGroup("siblings", Sibling, {
    messages: ["Ask"],
    tuid: accountAddress,
    authorization: "public"
  }).prefix("/siblings")
) {}

const throws = (): never => {
  throw new Error("an internal secret")
}

export class AccountRpcs extends DgenProxy.toRpcGroup(Account, {
  messages: ["Put", "Notes", "Withdraw", "Crash", "BadReply", "Wait", "Echo"],
  tuid: accountAddress,
  authorization: RpcBearer,
  idempotencyKey,
  timeout: "10 minutes"
}) {}

/** The captured log lines. */
export class LogLines extends Context.Service<LogLines, Array<string>>()("test/LogLines") {}

/** The base URL of the HTTP server. */
export class Url extends Context.Service<Url, string>()("test/Url") {}

const Handlers = Layer.mergeAll(
  HttpApiBuilder.layer(Api, { openapiPath: "/openapi.json" }).pipe(
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "accounts", Account)),
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "quick", Account)),
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "small", Account)),
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "large", Account)),
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "full", Full)),
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "siblings", Sibling))
  ),
  RpcServer.layer(AccountRpcs).pipe(Layer.provide(RpcServer.layerProtocolHttp({ path: "/rpc" }))),
  RpcServer.layer(AccountRpcs).pipe(Layer.provide(RpcServer.layerProtocolWebsocket({ path: "/ws" }))),
  RpcServer.layer(PublicAccountRpcs).pipe(Layer.provide(RpcServer.layerProtocolHttp({ path: "/public" })))
).pipe(
  Layer.provide(DgenProxyServer.layerRpcHandlers(Account)),
  Layer.provide(RpcSerialization.layerNdjson),
  Layer.provide([BearerLive, RpcBearerLive])
)

/** Returns a layer with the HTTP server, the hosts and a tenant on the given backend. */
export const layerTestServer = (
  backend: Layer.Layer<Backend.Backend, BackendError.BackendError> = MemoryBackend.layer
) => {
  const lines: Array<string> = []
  const counts = { withdrawals: 0 }
  const logger = Logger.make(({ cause, message }) => {
    const parts = Array.isArray(message) ? message : [message]
    lines.push([...parts, cause].map((part) => Cause.isCause(part) ? Cause.pretty(part) : String(part)).join(" "))
  })
  const Host = Layer.merge(
    Account.layerHost(makeBehaviour(counts), { deadLetterThreshold: 1 }),
    Sibling.layerHost(Sibling.behaviour({
      init: Effect.succeed(0),
      handlers: { Ask: (_, state) => DgenServer.reply(undefined, state) }
    }))
  )
  const HttpFrontend = Layer.effect(Url, HttpServer.addressFormattedWith(Effect.succeed)).pipe(
    Layer.merge(HttpRouter.serve(Handlers, {
      disableLogger: true,
      disableListenLog: true,
      // The router's default limit is 100 characters.
      routerConfig: { maxParamLength: 3_000 }
    })),
    Layer.provide(
      NodeHttpServer.layer(createServer, { port: 0, host: "127.0.0.1", gracefulShutdownTimeout: "1 second" })
    )
  )
  return HttpFrontend.pipe(
    Layer.provide(Host),
    Layer.provideMerge(Tenant.layer(["proxy"]).pipe(Layer.provide(backend))),
    Layer.provideMerge(
      Layer.mergeAll(Layer.succeed(LogLines, lines), Layer.succeed(HandlerCounts, counts), Logger.layer([logger]))
    )
  )
}
