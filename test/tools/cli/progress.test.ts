/** Commands that can take long show their progress in a log too, and say in their help how much they read. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Latch } from "effect"
import { TestClock } from "effect/testing"
import * as CopyProgress from "../../../src/internal/tools/cli/maintenance/copyProgress.ts"
import { CurrentOutput, withProgress } from "../../../src/internal/tools/cli/terminal/output.ts"
import { run } from "./run.ts"

it.effect("without a terminal, the latest progress is written every five seconds until the command ends", () =>
  Effect.gen(function*() {
    const lines: Array<string> = []
    const stream = { write: (text: string) => lines.push(text) }
    const end = yield* Latch.make()
    const command = withProgress((bar) =>
      Effect.andThen(Effect.sync(() => ["a", "b"].map((text) => bar.show(text))), end.await)
    )
    const fiber = yield* Effect.forkChild(Effect.provideService(command, CurrentOutput, { out: stream, err: stream }))
    yield* TestClock.adjust("12 seconds")
    yield* Effect.all([end.open, Fiber.join(fiber), TestClock.adjust("1 minute")])
    assert.deepStrictEqual(lines, ["b\n", "b\n"])
  }))

it.effect("without a terminal, a copy that does not know its total yet writes a line for each million rows", () =>
  Effect.gen(function*() {
    const lines: Array<string> = []
    const { show } = CopyProgress.make({ write: (text) => lines.push(text) })
    for (let rows = 500_000; rows <= 3_000_000; rows += 500_000) {
      yield* show({ phase: "counting", rows, bytes: 0, totalRows: undefined })
    }
    assert.deepStrictEqual(lines.map((line) => /[\d,]+/.exec(line)![0]), [
      "500,000",
      "1,000,000",
      "2,000,000",
      "3,000,000"
    ])
  }))

it.live.each([
  "tenants check",
  "deploy check",
  "copy",
  "vacuum",
  "indexes drop",
  "audit erase",
  "workflows retry-all",
  "servers list",
  "jobs list"
])("the help of %s says that it can read everything", (command) =>
  Effect.map(
    run([...command.split(" "), "--help"], { write: () => true }),
    (help) => assert.match(help, /reads? (every|each|the whole)/i)
  ))
