import { describe } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { inject } from "vitest"
import { storeSuite } from "../../../support/storeSuite.ts"
import { startShop, testKeyedCalls } from "./keyedCalls.ts"

const isRemote = ["postgres", "foundationdb", "foundationdb-fake"].includes(inject("store"))

storeSuite((name, backend) =>
  describe(`calls with idempotency keys on ${name}`, () => {
    // An embedded store is opened once for all processes, and has no round trips to save.
    const onEmbedded = Effect.flatMap(Layer.build(backend), (store) => startShop(Layer.succeedContext(store), false))
    testKeyedCalls(isRemote ? startShop(backend, true) : onEmbedded)
  })
)
