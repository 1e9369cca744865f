import { describe } from "@effect/vitest"
import { makeFake, settings } from "./fake.ts"
import { defineReuseTests } from "./reuse.ts"

describe("the reuse of native transactions", () => {
  defineReuseTests(settings, () => Promise.resolve(makeFake().fdb))
})
