/** Validation of a definition by `Jobs.make`. */
import { assert, describe, it } from "@effect/vitest"
import { Schema } from "effect"
import { Jobs } from "effect-dgen"

const Data = Schema.Struct({ url: Schema.String })

/** Invalid definitions, each with the option that the error must name. */
const badDefinitions: ReadonlyArray<readonly [string, () => Jobs.JobType<any>]> = [
  ["type", () => Jobs.make({} as any, { data: Data })],
  ["type", () => Jobs.make("t".repeat(2_000), { data: Data })],
  ["data", () => Jobs.make("t", undefined as any)],
  ["data", () => Jobs.make("t", { data: {} as any })],
  ["leaseTimeout", () => Jobs.make("t", { data: Data, leaseTimeout: 1 })],
  ["leaseTimeout", () => Jobs.make("t", { data: Data, leaseTimeout: "often" as any })],
  ["retention", () => Jobs.make("t", { data: Data, retention: { completed: "1 day" } as any })],
  ["retention", () => Jobs.make("t", { data: Data, retention: { dead: NaN } })],
  ["retention", () => Jobs.make("t", { data: Data, retention: "long" as any })],
  ["retention", () => Jobs.make("t", { data: Data, retention: { dead: "long" as any } })],
  ["retry", () => Jobs.make("t", { data: Data, retry: 3 as any })],
  ["maxAttempts", () => Jobs.make("t", { data: Data, maxAttempts: 0 })],
  ["maxRunning", () => Jobs.make("t", { data: Data, maxRunning: 1.5 })],
  ["maxRunningPerConcurrencyKey", () => Jobs.make("t", { data: Data, maxRunningPerConcurrencyKey: -1 })],
  ["undecodableGrace", () => Jobs.make("t", { data: Data, undecodableGrace: "soon" as any })]
]

describe("Jobs.make", () => {
  for (const [i, [option, make]] of badDefinitions.entries()) {
    it(`Jobs.make throws a TypeError that names the invalid option ${option} (${i})`, () => {
      assert.throws(make, TypeError, `: ${option} `)
    })
  }

  it("the error of Jobs.make names the job type, the option and the requirement", () => {
    assert.throws(
      () => Jobs.make(["mail", 1], { data: Data, retry: 3 as any }),
      TypeError,
      "Jobs.make([\"mail\", 1]): retry must be a Schedule"
    )
  })
})
