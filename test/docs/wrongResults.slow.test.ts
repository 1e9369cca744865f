/** Follows "Correct a wrong result with a patch" with the page's own listings and commands. */
import { assert, it } from "@effect/vitest"
import { Console, Effect, Layer } from "effect"
import { Deployment, DgenWorkflow } from "effect-dgen"
import { until, untilTrue } from "../support/until.ts"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"
import { commandsOf, deploy, makeStore } from "./repairsPage.ts"

const PAGE = "docs/operations/wrong-results.md"

const listings = markdownBlocks(PAGE).filter(({ info, language }) => language === "ts" && info === "wrongPrice")
const code = listings.map((block) => block.code).join("").split("const test =")[0]!

const [PAUSE, LIST_SUSPENDED, LIST_RUNNING, LIST_STOPPED, GET, RESUME] = commandsOf(
  "Correct a wrong result with a patch",
  PAGE
) as [string, string, string, string, string, string]

type Cli = ReturnType<typeof makeStore>["cli"]

/** The definitions of the page's listings have no types here. `get` shows an order. */
type World = Record<string, any> & { readonly get: Cli }

/** Starts with the orders "a" and "b", which have recorded the wrong price and wait for their approvals. */
const scenario = (
  title: string,
  source: string,
  steps: (
    world: World,
    cli: Cli
  ) => Generator<Effect.Effect<any, unknown, any>, void, any>
) =>
  it.live(title, () => {
    const { cli, layer } = makeStore()
    const lines: Array<string> = []
    return Effect.gen(function*() {
      const exported = `${source}\nexport { OldWorker, onApproval as approve, Order, PatchedWorker, shop }`
      const page = yield* Effect.promise(() => importCode(`wrong-results-${title.length}`, exported))
      const get = (orderId: string) => cli(GET.replace(/ a$/, ` ${orderId}`))
      const place = Effect.fnUntraced(function*(orderId: string) {
        yield* page.Order.execute({ orderId }, { discard: true })
        yield* until(get(orderId), (text) => /^waits for +deferred approval/m.test(text))
      })
      const stopOld = yield* deploy(page.OldWorker)
      yield* Effect.forEach(["a", "b"], place)
      const charges = () => lines.filter((line) => line.startsWith("charged"))
      yield* Effect.gen(() => steps({ ...page, charges, get, place, stopOld }, cli))
    }).pipe(
      Effect.scoped,
      Effect.provide(layer),
      Effect.provideService(Console.Console, { ...console, log: (line) => void lines.push(line) })
    ) as Effect.Effect<void>
  })

scenario("the patch charges the right price, and accepts no approval of the old one", code, function*(world, cli) {
  const { approve, charges, get, Order, PatchedWorker, place, shop, stopOld } = world
  const [oldA, oldB] = shop.tokens.splice(0)
  yield* Effect.andThen(cli(PAUSE), approve(oldB))
  assert.match(yield* cli(LIST_SUSPENDED), /\ba\b.*suspended|suspended.*\ba\b/)
  assert.match(yield* cli(LIST_RUNNING), /\bb\b.*running|running.*\bb\b/)
  assert.notInclude(yield* cli(LIST_STOPPED), "stopped")
  assert.match(yield* get("a"), /activity +quote +1 +succeeded +10000/)
  assert.match(yield* get("b"), /^problem .*is paused[^]*\n.*deferred +approval.*\n$/m)

  shop.price = 100
  yield* Effect.all([stopOld, deploy(PatchedWorker), cli(RESUME), approve(oldA)])
  for (const orderId of ["a", "b"]) {
    const shown = yield* until(get(orderId), (text) => /^waits for +deferred second approval/m.test(text))
    assert.match(shown, /patch +correct-price/)
  }
  yield* Effect.all([approve(oldA), approve(oldB)])
  // An order that was quoted correctly needs only one approval.
  yield* Effect.andThen(place("c"), Effect.suspend(() => approve(shop.tokens.pop())))
  yield* Order.execute({ orderId: "c" })
  assert.deepStrictEqual(charges(), ["charged 100"])

  for (const token of shop.tokens) yield* approve(token)
  yield* untilTrue(() => charges().length === 3)
  assert.deepStrictEqual(charges(), ["charged 100", "charged 100", "charged 100"])
})

const tooEarly = code.replace(/( {2}yield\* approve\("approval", price\) \/\/.*\n)([^]*?\n {2}}\n)/, "$2$1")

scenario("a patch before the wait charges the wrong price, and nothing reports it", tooEarly, function*(world, cli) {
  const { approve, charges, get, Order, PatchedWorker, shop, stopOld } = world
  shop.price = 100
  yield* stopOld
  assert.isEmpty((yield* Deployment.check(Layer.provide(PatchedWorker, DgenWorkflow.layer()))).findings)
  yield* Effect.all([deploy(PatchedWorker), approve(shop.tokens[0]), Order.execute({ orderId: "a" })])
  assert.deepStrictEqual(charges(), ["charged 10000"])
  assert.notInclude(yield* get("a"), "correct-price")
  assert.include(yield* cli("tenants problems --json"), "\"problems\":0")
})
