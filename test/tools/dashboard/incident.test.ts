/** Tests what the pages for incidents show and change. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, type Dashboard, Tenant } from "effect-dgen"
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
    "the page of a server has its state and each of its lists",
    Effect.gen(function*() {
      yield* seedIncident
      yield* seedStuckCarts()
      yield* until(Tenant.transact(Admin.servers.get("Cart", ["cart", 1])), ({ deadLetters }) => deadLetters > 0)
      yield* Tenant.transact(Order.castLaterTx("Charge", { cents: 1 }, { tuid: ["poisoned"], delay: "1 day" }))
      const { query } = yield* mount(({ isWrite }) => !isWrite)
      const { items: servers } = JSON.parse((yield* query("servers.list")).text)
      const pages = yield* Effect.forEach(
        servers as Array<any>,
        ({ definition, tuid }) =>
          Effect.map(query(`server?definition=${definition}&tuid=${tuid.text}`), ({ text }) => JSON.parse(text))
      )
      for (const list of ["timers", "events", "history", "actions", "dead", "queue"]) {
        assert.isTrue(pages.some((page) => page[list].items.length > 0), list)
      }
      assert.isTrue(pages.some(({ server }) => server.state?._tag === "Shown"))
    })
  )

  test(
    "a part of a state is redacted",
    Effect.gen(function*() {
      yield* seedIncident
      const { query } = yield* mount(({ isWrite }) => !isWrite)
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
