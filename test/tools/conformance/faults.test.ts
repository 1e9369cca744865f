/** Adds typical mistakes to the third-party driver, and checks that the conformance tests detect each of them. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Layer } from "effect"
import { Backend, Tuple } from "effect-dgen"
import { Conformance, Driver } from "effect-dgen/driver"
import { itVirtual } from "../../support/itVirtual.ts"
import * as ArrayBackend from "./arrayBackend.ts"

type Fault = (driver: Backend.DriverTransaction, store: ArrayBackend.Store) => Partial<Backend.DriverTransaction>

const withFault = (fault: Fault) => {
  const store = ArrayBackend.makeStore()
  return Layer.effect(
    Backend.Backend,
    Effect.map(Backend.Backend, (backend) => ({
      ...backend,
      begin: Effect.map(backend.begin, (driver) => ({ ...driver, ...fault(driver, store) }))
    }))
  ).pipe(Layer.provide(ArrayBackend.layer(store)))
}

const changeCommit =
  (change: (request: Backend.CommitRequest, store: ArrayBackend.Store) => Partial<Backend.CommitRequest>): Fault =>
  (driver, store) => ({
    commit: (request, onPreCommit) => {
      const { mutations, readConflicts, watches, writeConflicts } = request
      const changed = { mutations, readConflicts, watches, writeConflicts, ...change(request, store) }
      return driver.commit(changed, onPreCommit)
    }
  })

const changeRows = (change: (rows: ReadonlyArray<Backend.KeyValue>) => typeof rows): Fault => (driver) => ({
  getRange: (...args) => Effect.map(driver.getRange(...args), change)
})

const afterCommit =
  (change: (request: Backend.CommitRequest, store: ArrayBackend.Store) => void): Fault => (driver, store) => ({
    commit: (request, onPreCommit) =>
      Effect.tap(driver.commit(request, onPreCommit), Effect.sync(() => change(request, store)))
  })

const signed = (key: Uint8Array) => key.map((byte) => byte ^ 0x80)

/** Each fault, with a part of the title of a test that must detect it. */
const faults: ReadonlyArray<readonly [string, string, Fault]> = [
  ["ignores read conflicts", "write skew", changeCommit(() => ({ readConflicts: [] }))],
  [
    "checks only the first read conflict",
    "any of its read conflicts",
    changeCommit(({ readConflicts }) => ({ readConflicts: readConflicts.slice(0, 1) }))
  ],
  [
    "remembers only the writes of the latest commit",
    "any of its read conflicts",
    afterCommit((_, { commits }) => commits.length > 1 && commits.splice(-2, 1, []))
  ],
  [
    "has no write conflict for a versionstamped key",
    "final key",
    afterCommit(({ mutations, writeConflicts }, { commits }) =>
      mutations.length > 0 && commits.fill(writeConflicts, -1)
    )
  ],
  ["writes before it checks for conflicts", "any of its read conflicts", (driver, store) => ({
    commit: (request, onPreCommit) =>
      Effect.tapError(
        driver.commit(request, onPreCommit),
        () => changeCommit(() => ({ readConflicts: [] }))(driver, store).commit!(request, onPreCommit)
      )
  })],
  ["reorders mutations", "apply in order", changeCommit(({ mutations }) => ({ mutations: mutations.toReversed() }))],
  ["cannot read in reverse", "direction of the read", (driver) => ({
    getRange: (begin, end, { limit }) => driver.getRange(begin, end, { limit, reverse: false })
  })],
  ["returns only the first page of a range", "every row", changeRows((rows) => rows.slice(0, 1_000))],
  [
    "compares signed bytes",
    "unsigned",
    changeRows((rows) => rows.toSorted((a, b) => Tuple.compareBytes(signed(a.key), signed(b.key))))
  ],
  [
    "clears the end of a range",
    "every row",
    changeCommit(({ mutations }) => ({
      mutations: mutations.map((mutation) =>
        mutation.op === "clearRange"
          ? { op: "clearRange", begin: mutation.begin, end: Uint8Array.of(...mutation.end, 0) }
          : mutation
      )
    }))
  ],
  ["returns another versionstamp than it wrote", "final key", (driver) => ({
    commit: (...args) => Effect.as(driver.commit(...args), Driver.versionstamp(2n ** 62n))
  })],
  [
    "keeps one watch per key",
    "every watch",
    changeCommit(({ watches }, store) => {
      if (watches.length > 0) store.watches.clear()
      return {}
    })
  ],
  [
    "fires no watch for an addition",
    "every watch",
    changeCommit(({ mutations }, store) => {
      if (mutations.some(({ op }) => op === "add")) store.watches.clear()
      return {}
    })
  ],
  ["checks for conflicts and writes in two steps", "from two processes", (driver, store) => ({
    commit: (request, onPreCommit) =>
      Effect.flatMap(driver.readVersion, (version) =>
        version < store.commits.length
          ? driver.commit(request, onPreCommit)
          : Effect.delay(changeCommit(() => ({ readConflicts: [] }))(driver, store).commit!(request, onPreCommit), 1))
  })]
]

describe("the conformance tests", () => {
  for (const [description, title, fault] of faults) {
    itVirtual(`the conformance tests fail a driver that ${description}`, () =>
      Effect.gen(function*() {
        const test = [...Conformance.tests, ...Conformance.sharedStoreTests].find((test) => test.title.includes(title))
        const exit = yield* Effect.exit(test!.run(withFault(fault)))
        assert.include(String(Exit.isFailure(exit) && exit.cause), "AssertionError")
      }))
  }
})
