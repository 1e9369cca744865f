/** An application that exports every kind of value with an inferred type. It is compiled, and never run. */
import { Effect, Schema, Struct } from "effect"
import * as Dgen from "effect-dgen"
import { Admin, DgenClient, DgenProxy, DgenProxyServer, DgenServer, DgenWorkflow, Jobs, Protocol } from "effect-dgen"
import * as Driver from "effect-dgen/driver"
import { DgenPromise } from "effect-dgen/promise"
import * as Testing from "effect-dgen/testing"
import { HttpApi, HttpApiClient, HttpApiMiddleware } from "effect/http-api"
import { RpcClient, RpcMiddleware } from "effect/rpc"
import { Workflow } from "effect/workflow"

type Result<F> = F extends (...args: never) => infer R ? R : Exclude<F, Function>

/** The value of each property and the result of each method. Members that are added later are thus covered too. */
declare const resultsOf: <T>(object: T) => { [K in keyof T & string as Exclude<K, `~${string}`>]: Result<T[K]> }
declare const resultsOfEach: <T>(objects: T) => { [N in keyof T]: { [K in keyof T[N]]: Result<T[N][K]> } }
declare const successOf: <A, E, R>(effect: Effect.Effect<A, E, R>) => A

// --- definitions ---

export class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}
export const State = Schema.Struct({ balance: Schema.Int })
export const Report = Jobs.make("report", { data: Schema.Int })
export const messages = {
  Withdraw: DgenServer.call({ payload: { n: Schema.Int }, success: Schema.Int, error: Refused, transactional: true }),
  Import: DgenServer.call({ locks: true }),
  Paid: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.Int) }),
  Reported: DgenServer.cast({ payload: Jobs.Ended(Schema.Int) }),
  Close: DgenServer.cast(),
  Tick: DgenServer.info()
}
export const actions = {
  Pay: DgenServer.durable({ payload: { n: Schema.Int }, success: Schema.Int, onEnd: "Paid" }),
  Notify: Schema.String
}
export const from = DgenServer.fromOf(messages.Import)
export const versions = DgenServer.versions(State)
export const indexes = { byBalance: DgenServer.index((state: typeof State.Type) => [[state.balance]]) }
export const protocol = Protocol.make("Account", { messages })
export const Remote = DgenClient.make(protocol, { hosted: true, state: versions })
export class Account extends DgenServer.Service<Account>()(protocol, {
  hosted: true,
  state: versions,
  tuid: Schema.Tuple([Schema.String]),
  events: Schema.Int,
  actions,
  indexes
}) {}
export class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Int,
  messages: { Get: DgenServer.call({ success: Schema.Int }) }
}) {}
const address = { tuid: ["a"] } as const

// --- actions, outcomes and behaviours ---

export const pay = (n: number) => Account.action("Pay", { n })
export const notify = () => Account.action("Notify", "text")
export const continuation = () => Account.continuation("Reported", address)
export const outcomes = (state: typeof State.Type) => ({
  reply: DgenServer.reply(1, state, [pay(1)]),
  noReply: DgenServer.noReply(state, [pay(1), notify()]),
  terminate: DgenServer.noReply(DgenServer.terminate),
  stop: DgenServer.stop("done", state),
  lock: DgenServer.lock(state),
  update: DgenServer.update((fresh: typeof state) => DgenServer.noReply(fresh, [pay(1)])),
  at: DgenServer.at(["a"], state)
})
export const keep = (_: unknown, state: typeof State.Type) => DgenServer.noReply(state)
export const account = Account.behaviour({
  init: Effect.succeed({ balance: 0 }),
  handlers: {
    Withdraw: (_, state) => outcomes(state).reply,
    Import: (_, state) => outcomes(state).lock,
    Paid: keep,
    Reported: keep,
    Close: keep,
    Tick: keep
  }
})
export const counter = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Get: (_, n) => DgenServer.reply(n, n) }
})
export const withdrawTx = account.callTx("Withdraw", { n: 1 }, address)
export const layers = {
  host: Account.layerHost(account),
  started: Counter.layer(counter),
  actions: Account.layerActions({ Pay: () => Effect.succeed(1), Notify: () => Effect.succeed(DgenServer.halt) }),
  locked: Account.layerLocked({ Import: keep })
}

// --- generic helpers ---

export const unchanged = <S>(state: S) => DgenServer.noReply(state)
export const callOf = <S extends Schema.Codec<any, any>>(payload: S) => DgenServer.call({ payload, success: payload })
export const durableOf = <S extends Schema.Codec<any, any>>(payload: S) => DgenServer.durable({ payload })
export const jobOf = <S extends Schema.Codec<any, any>>(data: S) => Jobs.make("job", { data })
export const withUser = <A>(context: Jobs.HandlerContext<A>) => ({ ...context, user: "ada" })
export const serverOf = <Self, S extends Schema.Codec<any, any>>(state: S) =>
  DgenServer.Service<Self>()("Cell", { state, messages: { Set: callOf(state) } })
export const { call, cast, durable, info, lock, noReply, reply, stop, update } = DgenServer

// --- clients ---

export const client = successOf(Account.client(address))
export const hosted = successOf(Account.hosted(address))
export const handle = successOf(Counter)
export const remote = successOf(Remote.client(address))
// A method that is taken from its object has its whole signature written out.
export const methods = [{ ...client }, { ...hosted }, { ...handle }, { ...remote }, { ...account }] as const
export const { action, castTx, castLaterTx, find, findAll, list, listAll, purge } = Account
export const withdraw = Effect.fn(function*(n: number) {
  return yield* client.call("Withdraw", { n })
})

export const Order = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
export const activity = DgenWorkflow.activityTx({ name: "Reserve", execute: Effect.void })
export const startOrder = DgenWorkflow.startTx(Order, { id: "a" })

export const runtime = await DgenPromise.make(Testing.DgenTest.layer())
export const promised = {
  account: runtime.client(Account, address),
  remote: runtime.client(Remote, address),
  report: runtime.jobs(Report)
}
export const jobMethods = { ...promised.report }
export const listJobs = Report.list

// --- proxies ---

export class RpcAuth extends RpcMiddleware.Service<RpcAuth>()("RpcAuth") {}
export class HttpAuth extends HttpApiMiddleware.Service<HttpAuth>()("HttpAuth") {}
const exposed = {
  messages: ["Withdraw", "Close"],
  tuid: { schema: Schema.String, toTuid: (id: string) => [id] as const },
  views: { balance: Schema.Int },
  events: Schema.Int
} as const
const served = { views: { balance: () => 0 }, events: (event: number) => event }
export const rpcs = DgenProxy.toRpcGroup(Account, { ...exposed, authorization: RpcAuth })
export const group = DgenProxy.toHttpApiGroup("accounts", Account, { ...exposed, authorization: HttpAuth })
export class Api extends HttpApi.make("api").add(group) {}
export const rpcClient = RpcClient.make(rpcs)
export const httpClient = HttpApiClient.make(Api)
export const rpcHandlers = DgenProxyServer.layerRpcHandlers(Account, served)
export const httpHandlers = DgenProxyServer.layerHttpApi(Api, "accounts", Account, served)

// --- all other results ---

export const ofAccount = resultsOf(Account)
export const ofCounter = resultsOf(Counter)
export const ofReport = resultsOf(Report)
export const ofClients = resultsOfEach({ client, hosted, handle, remote })
export const ofPromiseClients = resultsOfEach(promised)
export const ofAdmin = resultsOfEach(Admin)
export const ofSearch = Admin.search("a")
export const actionsOfAccount = Admin.durableActions.list(Account)
export const actionsByName = (name: string) => Admin.durableActions.list(name)
export const listServers = (options: Parameters<typeof Admin.servers.list>[0]) => Admin.servers.list(options)
export interface ServerOptions extends NonNullable<Parameters<typeof Admin.servers.list>[0]> {}
export const tracedList = Effect.fn("list")((options: ServerOptions) => Admin.servers.list(options))
export const statusOf = (id: string) => Effect.map(Admin.workflows.get("Order", id), ({ status }) => status)
export const subjects = Effect.map(Admin.tenants.problems(), ({ items }) => items.map(({ subject }) => subject))
export const listed = (states: boolean) => [Account.list({ states }), Account.find("byBalance", { states })] as const
// The generic constructors of these modules have a useful result only for real arguments, which they get above.
const otherModules = Struct.omit(Dgen, [
  "Admin",
  "DgenClient",
  "DgenProxy",
  "DgenProxyServer",
  "DgenServer",
  "Protocol"
])
export const ofModules = resultsOfEach({ ...otherModules, ...Driver, ...Testing })

export const defineLog = <S extends Schema.Codec<any, any>>(events: S) =>
  DgenServer.Service<unknown>()("Log", { state: Schema.Int, messages: {}, events })
