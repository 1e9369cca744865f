/** Tests that the data of a denied operation is in no response of another. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, type Dashboard, DgenServer, Tenant } from "effect-dgen"
import { cartHostLayer, cast, mountDashboard, seedJobs, test, tuidParam, until } from "./support.ts"
import { seedOrder } from "./workflowFixture.ts"

/** Asserts that each response has `text` for a viewer who may do everything, and lacks it if `denied` is denied. */
const assertWithheld = Effect.fnUntraced(function*(denied: Dashboard.Operation, text: string, ...urls: Array<string>) {
  for (const isDenied of [false, true]) {
    const fetchApp = yield* mountDashboard({
      authorize: ({ operation }) => Effect.succeed(!isDenied || operation !== denied)
    })
    for (const url of urls) {
      const response = yield* fetchApp(`/dgen/api/${url}`)
      const hasText = (yield* Effect.promise(() => response.text())).includes(text)
      assert.deepStrictEqual([response.status, hasText], [200, !isDenied], `${url} and ${denied}`)
    }
  }
})

const CART = `definition=Cart&tuid=${tuidParam("cart", 1)}`

test(
  "a viewer who is denied the state or the queue of a server does not get them with the server",
  Effect.gen(function*() {
    yield* Effect.all([Layer.build(cartHostLayer), cast("Add", "in the state"), cast("Check", "in the message")])
    yield* until(Tenant.transact(Admin.servers.get("Cart", ["cart", 1])), ({ lock }) => lock !== undefined)
    yield* assertWithheld("servers.state", "in the state", `servers.get?${CART}`, `server?${CART}`)
    yield* assertWithheld("servers.queue", "in the message", `servers.get?${CART}`, `server?${CART}`)
  })
)

test(
  "a viewer who is denied the steps or the list of executions does not get them with an execution",
  Effect.gen(function*() {
    const { childId, id } = yield* seedOrder
    const [order, shipment] = [`workflows.get?workflow=Order&id=${id}`, `workflows.get?workflow=Shipment&id=${childId}`]
    yield* assertWithheld("workflows.steps", "charge", order)
    yield* assertWithheld("workflows.steps", "pickup", shipment)
    yield* assertWithheld("workflows.list", id, shipment)
  })
)

test(
  "a viewer who is denied the job types or the workflows does not get them with the overview",
  Effect.gen(function*() {
    yield* Effect.all([seedJobs(), seedOrder])
    yield* assertWithheld("jobs.types", "letters", "overview")
    yield* assertWithheld("workflows.types", "Shipment", "overview")
  })
)

test(
  "a viewer who is denied the stored limits does not get them with the job types, the workflows or the overview",
  Effect.gen(function*() {
    yield* Effect.all([seedJobs(), seedOrder])
    const limits = { maxRunning: 4711 }
    yield* Tenant.transact(
      Effect.all([Admin.jobs.setLimits("letters", limits), Admin.workflows.setLimits("Order", limits)])
    )
    yield* assertWithheld("jobs.getLimits", "\"maxRunning\":4711", "jobs.types")
    yield* assertWithheld("workflows.getLimits", "\"maxRunning\":4711", "workflows.types")
    const fetchApp = yield* mountDashboard({
      authorize: ({ operation }) => Effect.succeed(!operation.endsWith("getLimits"))
    })
    const overview = yield* fetchApp("/dgen/api/overview")
    assert.notInclude(yield* Effect.promise(() => overview.text()), "\"maxRunning\":4711")
  })
)

test(
  "a viewer who is denied an operation on workflows cannot run it on their job type",
  Effect.gen(function*() {
    const { childId } = yield* seedOrder
    const type = JSON.stringify(["effect-dgen/workflow", "Shipment"])
    for (const name of ["list", "get", "keys", "getLimits"] as const) {
      const params = new URLSearchParams({ type, ...name === "get" && { id: JSON.stringify(childId) } })
      const statuses = yield* Effect.forEach(
        [undefined, `workflows.${name}`],
        Effect.fnUntraced(function*(denied) {
          const fetchApp = yield* mountDashboard({ authorize: ({ operation }) => Effect.succeed(operation !== denied) })
          return (yield* fetchApp(`/dgen/api/jobs.${name}?${params}`)).status
        })
      )
      assert.deepStrictEqual(statuses, [200, 401], name)
    }
  })
)

class Till extends DgenServer.Service<Till>()("Till", {
  state: Schema.Int,
  messages: { Sell: DgenServer.call() },
  actions: { Print: DgenServer.durable({ payload: Schema.String }) }
}) {}

test(
  "a viewer who is denied durable actions does not get their payloads as jobs",
  Effect.gen(function*() {
    const behaviour = Till.behaviour({
      init: Effect.succeed(0),
      handlers: { Sell: (_, state) => DgenServer.reply(undefined, state, [Till.action("Print", "a receipt")]) }
    })
    const till = yield* Effect.provide(
      Till.start(behaviour, { tuid: ["till"], shutdownGrace: 0 }),
      Till.layerActions({ Print: () => Effect.never })
    )
    yield* till.call("Sell")
    const { id, type } = (yield* Tenant.transact(Admin.durableActions.list("Till"))).items[0]!.job!
    const [list, get] = [{}, { id: id.text }].map((params) => new URLSearchParams({ type: type.text, ...params }))
    for (const denied of ["durableActions.list", "servers.durableActions"] as const) {
      yield* assertWithheld(denied, "a receipt", `jobs.list?${list}`, `jobs.get?${get}`)
    }
  })
)
