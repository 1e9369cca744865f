/** A viewer who is denied some objects learns nothing about them from lists, and still sees the other rows. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer } from "effect"
import type { Dashboard } from "effect-dgen"
import { Current, Unindexed } from "../suites/indexes/users.ts"
import { cartHostLayer, cast, mountDashboard, seedJobs, test, until } from "./support.ts"

const viewer = (isDenied: (access: Dashboard.Access) => boolean) =>
  Effect.map(
    mountDashboard({ authorize: (access) => Effect.succeed(!isDenied(access)) }),
    (fetchApp) => (path: string) =>
      Effect.flatMap(fetchApp(`/dgen/api/${path}`), (response) => Effect.promise(() => response.text()))
  )

describe("dashboard lists with denied rows", () => {
  test(
    "denied servers are not listed and do not fill the page of servers, problems or matches",
    Effect.gen(function*() {
      for (let n = 0; n < 60; n++) yield* cast("Add", "", ["bob", n])
      yield* cast("Add", "", ["zoe"])
      const read = yield* viewer(({ tuid }) => tuid?.[0] === "bob")
      for (
        const path of [
          "servers",
          "servers.list?limit=50",
          "problems",
          "tenants.problems?limit=25",
          "tenants.search?text=[&limit=25"
        ]
      ) {
        const text = yield* read(path)
        assert.include(text, "zoe", path)
        assert.notInclude(text, "bob", path)
      }
    })
  )

  test(
    "the problems of an index do not name a denied server",
    Effect.gen(function*() {
      yield* Effect.all([Unindexed.write("denied-1", "a@"), Unindexed.write("denied-2", "a@")])
      yield* Effect.andThen(Current.startHost, until(Current.status, (status) => status === "problems"))
      const [readAll, read] = [yield* viewer(() => false), yield* viewer(({ tuid }) => tuid !== undefined)]
      assert.include(yield* read("problems"), "blockedBackfill")
      for (const path of ["problems", "indexes.problems?definition=User&index=email&version=1"]) {
        assert.include(yield* readAll(path), "denied-", path)
        assert.notInclude(yield* read(path), "denied-", path)
      }
    })
  )

  test(
    "the problem of a job type does not quote the error of a denied job",
    Effect.gen(function*() {
      yield* seedJobs("private")
      assert.include(yield* (yield* viewer(() => false))("problems"), "private")
      const text = yield* (yield* viewer(({ job }) => job?.id === "dies"))("problems")
      assert.include(text, "deadJobs")
      assert.notInclude(text, "private")
    })
  )

  test(
    "the overview omits denied definitions and job types",
    Effect.gen(function*() {
      yield* Effect.all([Layer.build(cartHostLayer), cast("Add", ""), seedJobs()])
      assert.match(yield* (yield* viewer(() => false))("overview"), /Cart.*letters/)
      const read = yield* viewer(({ definition, job }) => definition !== undefined || job !== undefined)
      assert.notMatch(yield* read("overview"), /Cart|letters/)
    })
  )
})
