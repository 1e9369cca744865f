/** Checks what the README says about its order, and that its installation is the only one. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Layer } from "effect"
import { markdown, read } from "./documents.ts"
import { listing, load, scenario } from "./scenario.ts"

const REQUEST = `Console.log("asking the carrier")`
const program = listing("README.md", REQUEST, "const Store")

// The carrier takes a second, so that another message can arrive during the request.
const { Order, OrderHost } = await load(
  "Order, OrderHost",
  program.replace(REQUEST, `Effect.sleep("1 second")`).replace(/Console\.log\(.*\)/, "Effect.void")
)

scenario("the README's order keeps no old quote if an item is added while the carrier answers", function*() {
  yield* Layer.build(OrderHost)
  const order = yield* Order.client({ tuid: ["order", 7] }) as Effect.Effect<any>
  const quote = order.call("Quote") as Effect.Effect<number>
  const first = yield* Effect.forkChild(quote)
  yield* Effect.sleep("500 millis")
  yield* order.cast("Add", { name: "ink" }) as Effect.Effect<void>
  assert.deepStrictEqual([yield* Fiber.join(first), yield* quote], [400, 450])
})

it("only the README says how to install the library from a clone, so that publishing changes one paragraph", () => {
  const pages = [...markdown, "docs/site/home.md", "examples/starter/README.md"]
  const installing = pages.filter((page) => /not published yet|effect-dgen-[\d.]+\.tgz/.test(read(page)))
  assert.deepStrictEqual(installing.filter((page) => page !== "README.md"), [])
})
