/** Tests purges of servers that an unfinished index still names. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import {
  IndexSpace,
  readBackfill,
  readCatalog,
  writeBackfill
} from "../../../src/internal/server/features/indexes/storage.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { clearing, overtake } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"
import { emailIndex, makeUsers, Unindexed } from "../features/indexes/users.ts"
import { rowsContaining } from "./tickets.ts"

const { problems, startHost, User, write } = makeUsers({ email: emailIndex() })

const buildIndex = Effect.scoped(Effect.andThen(startHost, Effect.sleep("1 second")))
const purge = (name: string) => User.purge({ prefix: [name] })

/** Leaves an index in which one server holds the unique key that the other wants. */
const makeDuplicate = Effect.gen(function*() {
  yield* Effect.forEach(["adelaide", "benedict"], (name) => Unindexed.write(name, "shared@"))
  const [problem] = yield* Effect.andThen(buildIndex, problems)
  return problem!.startsWith("adelaide")
    ? { holder: "benedict", other: "adelaide" }
    : { holder: "adelaide", other: "benedict" }
})

race("two servers that share a unique key are still reported after its holder is purged", function*() {
  yield* Effect.andThen(write("adelaide", "shared@"), buildIndex)
  yield* Effect.forEach(["benedict", "caroline"], (name) => Unindexed.write(name, "shared@"))
  yield* Effect.all([buildIndex, purge("adelaide"), buildIndex])
  assert.lengthOf(yield* problems, 1)
})

race("the purge of a key's holder does not bring back the tuid of a server that is purged meanwhile", function*() {
  const { holder, other } = yield* makeDuplicate
  yield* overtake(purge(holder), purge(other), clearing(other))
  assert.deepStrictEqual(yield* rowsContaining(other), [])
})

/** Leaves a backfill that has reached the second of three servers. */
const interruptBackfill = Effect.gen(function*() {
  yield* Effect.forEach(["adelaide", "benedict", "caroline"], (name) => write(name, name))
  yield* buildIndex
  const [index] = yield* backgroundStep((tx) => readCatalog(tx, "User"))
  const layout = IndexSpace.at((yield* CurrentTenant).prefix, ["User", index!.id])
  const moveTo = (name: string) => backgroundStep((tx) => Effect.sync(() => writeBackfill(tx, layout, [name])))
  yield* moveTo("benedict")
  return { moveTo, position: backgroundStep((tx) => readBackfill(tx, layout)) }
})

race("a purge does not move a backfill to a server that is purged meanwhile", function*() {
  yield* Effect.andThen(interruptBackfill, overtake(purge("benedict"), purge("adelaide"), "adelaide"))
  assert.deepStrictEqual(yield* rowsContaining("adelaide"), [])
})

race("a purge does not move a backfill back that has continued meanwhile", function*() {
  const { moveTo, position } = yield* interruptBackfill
  yield* overtake(purge("benedict"), moveTo("caroline"), "adelaide")
  assert.deepStrictEqual((yield* position)?.last, ["caroline"])
})
