/** An application that has every feature, and serves its boards over HTTP and RPC. */
import { NodeHttpServer } from "@effect/platform-node"
import { DateTime, Effect, Layer, Schema } from "effect"
import { Dashboard, DgenProxy, DgenProxyServer, DgenServer, DgenWorkflow, Jobs } from "effect-dgen"
import { HttpRouter } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { RpcSerialization, RpcServer } from "effect/rpc"
import { Activity, Workflow } from "effect/workflow"
import { randomUUID } from "node:crypto"
import { EventEmitter } from "node:events"
import type { Server } from "node:http"
import { ShapeWorkers } from "./workflowShapes.ts"

/** About 200 bytes of JSON. */
export const Item = Schema.Struct({
  id: Schema.String,
  title: Schema.String,
  quantity: Schema.Int,
  due: Schema.DateTimeUtcFromString,
  price: Schema.Struct({ cents: Schema.Int, currency: Schema.Literals(["EUR", "JPY"]) }),
  tags: Schema.Array(Schema.String)
})
export type Item = typeof Item.Type

export const makeItems = (length: number): Array<Item> =>
  Array.from({ length }, (_, index) => ({
    id: randomUUID(),
    title: `Größe ${index} – 青い傘 café`,
    quantity: index,
    due: DateTime.makeUnsafe(1_790_000_000_000 + 86_400_123 * (index % 900)),
    price: { cents: 1_999 + index, currency: "EUR" },
    tags: ["naïve", `t${index % 50}`]
  }))

export const increase = (item: Item): Item => ({ ...item, quantity: item.quantity + 1 })

/** Emits "done" when the last item of a list has been handled. That item has the quantity 0. */
export const progress = new EventEmitter().setMaxListeners(0)
const handle = ({ quantity }: Item) => Effect.sync(() => void (quantity === 0 && progress.emit("done")))

export const BoardState = Schema.Struct({ items: Schema.Array(Item) })

export class Board extends DgenServer.Service<Board>()("Board", {
  hosted: true,
  state: BoardState,
  messages: { Add: DgenServer.call({ payload: Schema.Array(Item) }), Change: DgenServer.call() }
}) {}

const board = Board.behaviour({
  init: Effect.succeed({ items: [] }),
  handlers: {
    Add: (added, { items }) => DgenServer.reply(undefined, { items: [...items, ...added] }),
    Change: (_, { items }) => DgenServer.reply(undefined, { items: items.with(0, increase(items[0]!)) })
  }
})

export class Box extends DgenServer.Service<Box>()("Box", {
  hosted: true,
  state: Schema.Struct({ group: Schema.String, count: Schema.Int }),
  events: Item,
  messages: {
    Join: DgenServer.call({ payload: Schema.String }),
    Put: DgenServer.cast({ payload: Item }),
    Mail: DgenServer.cast({ payload: Item })
  },
  actions: { Tell: Item, Send: DgenServer.durable({ payload: Item }) },
  indexes: { group: DgenServer.index(({ group }) => [[group]]) }
}) {}

const box = Box.behaviour({
  init: Effect.succeed({ group: "", count: 0 }),
  handlers: {
    Join: (group, state) => DgenServer.reply(undefined, { ...state, group }),
    // An ordinary action ends a batch, so only the last cast requests one.
    Put: (item, state) =>
      DgenServer.noReply({ ...state, count: state.count + 1 }, item.quantity === 0 ? [Box.action("Tell", item)] : []),
    Mail: (item, state) => DgenServer.noReply({ ...state, count: state.count + 1 }, [Box.action("Send", item)])
  }
})

export const Mails = Jobs.make("mails", { data: Item })
/** No worker runs these jobs. */
export const Waiting = Jobs.make("waiting", { data: Item })

export const Steps = Workflow.make("Steps", {
  payload: { id: Schema.String, steps: Schema.Int },
  idempotencyKey: ({ id }) => id
})

/** A workflow's function must not make random ids. */
const RESULTS = makeItems(100)

const runSteps = Steps.toLayer(({ steps }) =>
  Effect.forEach(
    RESULTS.slice(0, steps),
    (item, index) => Activity.make({ name: `step ${index}`, success: Item, execute: Effect.succeed(item) }),
    { discard: true }
  )
)

export const Hosts = Layer.mergeAll(
  Board.layerHost(board),
  Layer.provide(Box.layerHost(box), Box.layerActions({ Tell: handle, Send: handle })),
  Mails.layerWorker(({ data }) => handle(data), { concurrency: 16 }),
  Layer.provideMerge(Layer.merge(runSteps, ShapeWorkers), DgenWorkflow.layer())
)

const exposed = {
  messages: ["Change"],
  views: { count: Schema.Int },
  tuid: { schema: Schema.String, toTuid: (id: string) => [id] },
  authorization: "public"
} as const

const views = { count: ({ items }: typeof BoardState.Type) => items.length }
const Api = HttpApi.make("api").add(DgenProxy.toHttpApiGroup("boards", Board, exposed))
export const Rpcs = DgenProxy.toRpcGroup(Board, exposed)

const Routes = Layer.mergeAll(
  Layer.provide(HttpApiBuilder.layer(Api), DgenProxyServer.layerHttpApi(Api, "boards", Board, { views })),
  RpcServer.layerHttp({ group: Rpcs, path: "/rpc", protocol: "http" }).pipe(
    Layer.provide([DgenProxyServer.layerRpcHandlers(Board, { views }), RpcSerialization.layerNdjson])
  )
)

const WithDashboard = Layer.merge(Routes, Dashboard.layer({ authorize: () => Effect.succeed(true) }))

/** The dashboard needs a built package. */
export const layerHttp = (server: Server, hasDashboard: boolean) =>
  HttpRouter.serve(hasDashboard ? WithDashboard : Routes, { disableLogger: true, disableListenLog: true }).pipe(
    Layer.provide(NodeHttpServer.layer(() => server, { port: 0, host: "127.0.0.1" }))
  )
