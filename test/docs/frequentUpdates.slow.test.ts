/** Checks what docs/how-to/frequent-updates.md and the pages that link to it say about writes and conflicts. */
import { assert } from "@effect/vitest"
import { Array, Effect, Layer } from "effect"
import { Backend, Tenant, Transaction } from "effect-dgen"
import { interceptCommits, overtake } from "../support/commits.ts"
import { listing, load, scenario } from "./scenario.ts"

const PAGE = "docs/how-to/frequent-updates.md"
const source = `${listing(PAGE, "class Driver")}\n${listing(PAGE, "class Ride", "const program")}`
const NAMES = "Driver, Hosts, dispatch"

const recipe = await load(NAMES, source)
const withHistory = await load(NAMES, source.replace("hosted: true,", "hosted: true, history: 20,"))
const withCasts = await load(
  NAMES,
  source.replace("Move: DgenServer.call", "Move: DgenServer.cast")
    .replace("reply(undefined, state)", "noReply(state)")
    .replace("reply(undefined, { ...state, position })", "noReply({ ...state, position })")
)

const move = (name: string, area: string, time: number, { Driver } = recipe, method = "call") =>
  Effect.flatMap(
    Driver.client({ tuid: [name] }) as Effect.Effect<any>,
    (client) => client[method]("Move", { area, time }) as Effect.Effect<void>
  )

const dispatch = (ride: number, area: string) => recipe.dispatch(ride, area) as Effect.Effect<string | null>

/** Returns how many bytes of keys and values 100 moves write, without the commits of heartbeats and statistics. */
const bytesOfMoves = Effect.fnUntraced(function*(path: string, variant: any, method: string) {
  let bytes = 0
  const backend = interceptCommits(yield* Backend.Backend, ({ mutations }, commit) => {
    const parts = mutations.flatMap((write) => Object.values(write).filter((part) => part instanceof Uint8Array))
    const written = Buffer.concat(parts)
    if (written.includes("ada")) bytes += written.length
    return commit
  })
  const Store = Layer.provideMerge(Tenant.layer([path]), Layer.succeed(Backend.Backend, backend))
  const moves = Effect.gen(function*() {
    for (const time of Array.range(0, 100)) {
      yield* move("ada", "D4", 1_900_000_000_000 + time, variant, method)
      yield* Effect.sleep("4 seconds")
      // The first move creates the server.
      if (time === 0) bytes = 0
    }
  })
  yield* Effect.provide(moves, Layer.fresh(Layer.provideMerge(variant.Hosts as Layer.Layer<never>, Store)))
  return bytes
})

scenario("a call to an idle server writes about a quarter as much as a cast, and a history adds to that", function*() {
  const call = yield* bytesOfMoves("calls", recipe, "call")
  assert.closeTo(call / (yield* bytesOfMoves("casts", withCasts, "cast")), 0.25, 0.08)
  assert.isAbove(yield* bytesOfMoves("history", withHistory, "call"), call * 1.5)
})

scenario("concurrent and repeated requests give each moving driver one ride, and each ride one driver", function*() {
  yield* Layer.build(recipe.Hosts)
  const drivers = ["ada", "constructor", "__proto__"]
  const moveAll = (time: number) => Effect.forEach(drivers, (name) => move(name, "D4", time), { concurrency: 3 })
  const dispatchAll = Effect.forEach([1, 1, 2, 3, 4], (ride) => dispatch(ride, "D4"), { concurrency: 5 })
  yield* moveAll(1)
  const [first] = yield* Effect.all([dispatchAll, Effect.forEach([2, 3, 4], moveAll)], { concurrency: 2 })
  const second = yield* dispatchAll
  assert.sameMembers(second.slice(1), [...drivers, null])
  assert.deepStrictEqual(first, second)
})

scenario("a late update does not move a driver back", function*() {
  yield* Layer.build(recipe.Hosts)
  yield* Effect.andThen(move("ada", "D5", 2), move("ada", "D4", 1))
  assert.deepStrictEqual([yield* dispatch(1, "D4"), yield* dispatch(1, "D5")], [null, "ada"])
})

for (const [states, area, runs] of [[false, "D4", 1], [true, "D4", 2], [false, "D5", 2]] as const) {
  scenario(
    `a search that writes, with states ${states}, has ${runs - 1} conflicts with a move from D4 to ${area}`,
    function*() {
      yield* Layer.build(recipe.Hosts)
      yield* move("ada", "D4", 1)
      let count = 0
      const search = Tenant.transact(Effect.gen(function*() {
        count++
        yield* recipe.Driver.find("free", { prefix: ["D4"], states }) as Effect.Effect<unknown>
        yield* Transaction.set(["searched"], Uint8Array.of(1))
      }))
      yield* overtake(search, move("ada", area, 2), "searched")
      assert.strictEqual(count, runs)
    }
  )
}
