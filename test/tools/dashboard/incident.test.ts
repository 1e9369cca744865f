/** Tests who may read and change what the pages for incidents show. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { type Dashboard, Tenant } from "effect-dgen"
import { mailer, Order, orderDetail, orderRoute, seedIncident } from "./incident.ts"
import { mountDashboard, MUTATION_HEADERS, seedStuckCarts, test, tuidParam, until } from "./support.ts"

const mount = (allows: (access: Dashboard.Access) => boolean) =>
  Effect.map(mountDashboard({ authorize: (access) => Effect.succeed(allows(access)) }), (fetchApp) => {
    const read = (response: Response) =>
      Effect.promise(async () => ({ status: response.status, text: await response.text() }))
    return {
      query: (path: string) => Effect.flatMap(fetchApp(`/dgen/api/${path}`), read),
      mutate: (body: object) =>
        Effect.flatMap(fetchApp("/dgen/api/mutate", { method: "POST", headers: MUTATION_HEADERS, body }), read)
    }
  })

const POISONED = { definition: "Order", tuid: "[\"poisoned\"]" }

describe("the dashboard's API during an incident", () => {
  test(
    "the problems on the overview need the operation tenants.problems",
    Effect.gen(function*() {
      const { query } = yield* mount(({ operation }) => operation !== "tenants.problems")
      assert.strictEqual((yield* query("overview")).status, 200)
      assert.strictEqual((yield* query("problems")).status, 401)
    })
  )

  test(
    "the page of a server omits each part whose operation is denied",
    Effect.gen(function*() {
      yield* seedIncident
      yield* seedStuckCarts()
      yield* Tenant.transact(Order.castLaterTx("Charge", { cents: 1 }, { tuid: ["poisoned"], delay: "1 day" }))
      let denied = ""
      const { query } = yield* mount(({ operation }) => operation !== denied)
      const { items: servers } = JSON.parse((yield* query("servers.list")).text)
      const parts: ReadonlyArray<readonly [Dashboard.Operation, path: string, select: (json: any) => unknown]> = [
        ["servers.timers", "server", ({ timers }) => timers.items[0]],
        ["servers.events", "server", ({ events }) => events.items[0]],
        ["servers.history", "server", ({ history }) => history.items[0]],
        ["servers.durableActions", "server", ({ actions }) => actions.items[0]],
        ["deadLetters.list", "server", ({ dead }) => dead.items[0]],
        ["servers.queue", "server", ({ queue }) => queue.items[0]],
        ["servers.state", "state", ({ entries }) => entries]
      ]
      for (const [operation, path, select] of parts) {
        for (denied of ["", operation]) {
          const responses = yield* Effect.forEach(
            servers as Array<any>,
            ({ definition, tuid }) => query(`${path}?definition=${definition}&tuid=${tuid.text}`)
          )
          assert.strictEqual(
            responses.some(({ text }) => select(JSON.parse(text)) !== undefined),
            denied === "",
            operation
          )
        }
      }
    })
  )

  test(
    "a part of a state is redacted",
    Effect.gen(function*() {
      yield* seedIncident
      const { query } = yield* mount(({ operation }) => operation === "page" || operation === "servers.state")
      const part = (name: string, path: string) => query(`state?definition=Order&tuid=${tuidParam(name)}&path=${path}`)
      assert.include((yield* part("poisoned", "[\"customer\"]")).text, "Ada Lovelace")
      for (const path of ["[]", "[\"customer\"]", "[\"customer\",\"card\"]"]) {
        assert.notInclude((yield* part("poisoned", path)).text, "pin-4111")
      }
      for (const path of ["customer", "[1]", "{}"]) assert.strictEqual((yield* part("poisoned", path)).status, 400)
    })
  )

  test(
    "requeuing the job of a failed durable action runs it before its next retry",
    Effect.gen(function*() {
      yield* seedIncident
      const { mutate, query } = yield* mount(() => true)
      const [problem] = JSON.parse((yield* query(orderRoute("blocked"))).text).server.problems
      const job = { type: problem.job.type.text, id: problem.job.id.text }
      const { data } = JSON.parse((yield* query(`jobs.get?${new URLSearchParams(job)}`)).text)
      assert.deepStrictEqual(data.value, { subject: "Receipt" })
      assert.include((yield* mutate({ operation: "jobs.resume", type: job.type })).text, "Resumed Order.Email.")
      mailer.isUp = true
      assert.strictEqual((yield* mutate({ operation: "jobs.requeue", ...job })).status, 200)
      yield* until(orderDetail("blocked"), ({ pendingActions }) => pendingActions === 0)
    })
  )

  test(
    "a repair appears in the next list of problems, and repeating it responds with 404",
    Effect.gen(function*() {
      yield* seedIncident
      const { mutate, query } = yield* mount(() => true)
      assert.include((yield* query("problems")).text, "crashing")
      const { id } = JSON.parse((yield* query(orderRoute("poisoned"))).text).server.failingMessage
      assert.strictEqual((yield* mutate({ operation: "messages.deadLetter", ...POISONED, id })).status, 200)
      assert.notInclude((yield* query("problems")).text, "crashing")
      assert.strictEqual((yield* mutate({ operation: "messages.remove", ...POISONED, id })).status, 404)
      assert.strictEqual((yield* orderDetail("poisoned")).deadLetters, 1)
    })
  )
})
