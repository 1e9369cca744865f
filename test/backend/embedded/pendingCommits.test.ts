/** Rare orders of pending commits, readers, watches and the commits of other processes. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import type { Backend, BackendError } from "effect-dgen"
import { vi } from "vitest"
import { BaseStoreBusy } from "../../../src/internal/backend/embedded/sharedStore.ts"
import { REMOVALS_KEY, toPrefix, usedKey } from "../../../src/internal/backend/shared/directory.ts"
import { backendError } from "../../../src/internal/backend/shared/errors.ts"
import { between, bytes, clear, commit, get, outcome, point, put, range, text } from "../../support/driver.ts"
import { add, append, clearRange } from "../../support/mapStore.ts"
import { untilTrue } from "../../support/until.ts"
import { MANY_ROWS, SharedFile } from "./sharedFile.ts"

type Operation = Effect.Effect<unknown, BackendError.BackendError>

// The store rechecks watches in slices of real time, and treats a file as contended for some real time.
beforeEach(() => {
  const now = vi.spyOn(performance, "now").mockReturnValue(0)
  return () => now.mockRestore()
})

const run = Effect.runSync

/** Starts an operation. The returned function tells its outcome so far. */
const start = (operation: Operation) => {
  const fiber = Effect.runFork(outcome(operation))
  return () => fiber.pollUnsafe() === undefined ? "waiting" : run(Fiber.join(fiber))
}

/** Makes a pending commit that depends on `key`. */
const update = (file: SharedFile, key: string, ...mutations: Array<Backend.Mutation>) => {
  const driver = file.begin()
  return start(Effect.andThen(get(driver, key), commit(driver, mutations, { reads: [point(key)] })))
}

const watch = (file: SharedFile, key: string) => {
  let hasFired = false
  const request = { key: bytes(key), fire: () => hasFired = true, fail: () => {}, onCancel: undefined }
  start(commit(file.begin(), [], { watches: [request] }))
  return () => hasFired
}

const failReads = (file: SharedFile, error: unknown, count = Infinity) => {
  file.onRead = () => {
    if (count-- > 0) throw error
  }
}

const READS = {
  key: (driver: Backend.DriverTransaction): Operation => get(driver, "b100"),
  range: (driver: Backend.DriverTransaction): Operation => range(driver, "b", "c")
}

describe.each(Object.entries(READS))("a transaction that reads a %s", (_, read) => {
  for (const mutation of [put("b100", "y"), clearRange("b", "c")]) {
    it(`fails with the pending ${mutation.op} that it has seen, even without a read conflict`, () => {
      const file = new SharedFile(MANY_ROWS)
      const rejected = update(file, "a", mutation)
      const [reader, writer, open] = [file.begin(), file.begin(), file.begin()] as const
      run(Effect.forEach([reader, writer, open], read))
      const ends = [rejected, start(commit(reader, [])), start(commit(writer, [put("x", "")]))]
      file.commitExternally(put("a", "theirs"))
      file.flush()
      ends.push(start(commit(open, [put("y", "")])))
      assert.deepStrictEqual(ends.map((end) => end()), [
        "Conflict",
        "TransactionTooOld",
        "Conflict",
        "TransactionTooOld"
      ])
    })
  }

  it("cannot commit what it has derived from a pending commit whose flush has failed", () => {
    const file = new SharedFile()
    update(file, "a", put("b100", "lost"))
    const writer = file.begin()
    run(read(writer))
    file.failFlush()
    assert.strictEqual(start(commit(writer, [put("copy", "lost")]))(), "TransactionTooOld")
  })

  it("never sees a large clear that follows its snapshot", () => {
    const file = new SharedFile(MANY_ROWS)
    const reader = file.begin()
    const before = run(read(reader))
    update(file, "a", clearRange("b", "c"))
    assert.deepStrictEqual(run(read(reader)), before)
    file.flush()
    assert.strictEqual(run(outcome(read(reader))), "TransactionTooOld")
  })

  it("does not see a commit of another process that follows the version that it was told", () => {
    const file = new SharedFile()
    const reader = file.begin()
    run(reader.readVersion)
    file.commitExternally(put("b100", "theirs"))
    assert.strictEqual(run(outcome(read(reader))), "TransactionTooOld")
  })
})

describe("a pending commit", () => {
  it("hides with a large clear only the earlier writes in that range", () => {
    const file = new SharedFile(new Map([...MANY_ROWS, ["a", "kept"], ["c", "kept"]]))
    update(file, "x", put("b", "cleared"), put("d", "kept"))
    update(file, "x", clearRange("b", "c"), add("b100"))
    const reader = file.begin()
    const expected = [["a", "kept"], ["b100", "\x01"], ["c", "kept"], ["d", "kept"]] as const
    assert.deepStrictEqual(run(range(reader, "a", "z")), [...expected])
    update(file, "x", put("b101", "later"))
    file.flush()
    assert.deepStrictEqual(run(range(reader, "a", "z")), [...expected])
  })

  it("is rejected if it has read a sum to which another process has added", () => {
    const file = new SharedFile()
    const ends = [update(file, "x", add("n")), update(file, "n", put("copy", ""))]
    file.commitExternally(add("n"))
    file.flush()
    assert.deepStrictEqual([...ends.map((end) => end()), file.rows.get("n")], ["success", "Conflict", "\x02"])
  })

  it("adds to the stored value if the commit before it is rejected", () => {
    for (const rejected of [put("b100", "A"), clearRange("b", "c")]) {
      const file = new SharedFile(MANY_ROWS)
      update(file, "a", rejected)
      const ends = [update(file, "x", add("b100")), update(file, "b100", put("copy", ""))]
      file.commitExternally(put("a", "theirs"))
      file.flush()
      assert.deepStrictEqual([...ends.map((end) => end()), file.rows.get("b100")], ["success", "Conflict", "y"])
    }
  })

  it("is rejected if another process has deleted a key that it depends on but has not read", () => {
    const file = new SharedFile(new Map([["b", "x"]]))
    const driver = file.begin()
    run(Effect.all([range(driver, "a", "b"), range(driver, "c", "d")]))
    const end = start(commit(driver, [put("x", "")], { reads: [between("a", "d")] }))
    file.commitExternally(clear("b"))
    file.flush()
    assert.strictEqual(end(), "Conflict")
  })

  it("fails if its reads cannot be repeated after a commit of another process, whose watches fire", () => {
    const file = new SharedFile()
    const hasFired = watch(file, "b")
    const end = update(file, "a", put("a", "ours"))
    for (const key of ["a", "b"]) file.commitExternally(put(key, "theirs"))
    failReads(file, backendError("Corrupt", "injected"))
    file.flush()
    assert.deepStrictEqual([end(), file.rows.get("a")], ["Corrupt", "theirs"])
    return Effect.runPromise(untilTrue(hasFired))
  })

  it("delays a transaction that has read its version, or nothing", () => {
    const file = new SharedFile()
    update(file, "x", put("a", ""))
    const [versioned, empty] = [file.begin(), file.begin()]
    run(Effect.all([versioned.readVersion, get(versioned, "x")]))
    assert.deepStrictEqual([start(commit(versioned, []))(), start(commit(empty, []))()], ["waiting", "waiting"])
  })

  it("does not leave a reader of its versionstamp waiting when it fails", () => {
    for (const isRejected of [false, true]) {
      const file = new SharedFile()
      file.commitExternally(put("a", "1"))
      update(file, "a", append("log"))
      const read = Effect.runFork(range(file.begin(), "l", "m"))
      assert.isUndefined(read.pollUnsafe())
      file.commitExternally(put("a", "2"))
      if (isRejected) file.flush()
      else file.failFlush()
      assert.isDefined(read.pollUnsafe())
    }
  })
})

describe("a tenant in a shared file", () => {
  const prefix = toPrefix(bytes("tenant"))
  const [key, used] = [`${text(prefix)}key`, text(usedKey(prefix))!]

  it("gets no pending or later commit after another process has removed it, and its watches fire", () => {
    const file = new SharedFile(new Map([[used, ""]]))
    const [hasFired, pending] = [watch(file, `${key}2`), update(file, key, put(key, ""))]
    for (const mutation of [clear(used), add(text(REMOVALS_KEY)!)]) file.commitExternally(mutation)
    file.flush()
    assert.deepStrictEqual([hasFired(), pending(), update(file, key, put(key, ""))()], [true, "Conflict", "Closed"])
    const reader = file.begin()
    assert.strictEqual(start(Effect.andThen(range(reader, key, `${key}z`), commit(reader, [])))(), "Closed")
  })

  it("gets no commit after a restore from before its creation", () => {
    const file = new SharedFile(new Map([[used, ""]]))
    const pending = update(file, key, put(key, ""))
    file.rows = new Map()
    file.store.rebase({ changes: [], version: 0, isRewind: true })()
    assert.deepStrictEqual([pending(), update(file, key, put(key, ""))()], ["Conflict", "Closed"])
  })

  it("reports a new version to polls after each commit, and none if a commit could go unnoticed", () => {
    const file = new SharedFile(new Map([[used, ""]]))
    update(file, key)
    const versions = [file.store.directoryVersion(prefix)]
    assert.isUndefined(versions[0])
    watch(file, "never written")
    for (const mutation of [put("other", ""), put(key, ""), clearRange(key, `${key}z`), clearRange("", "a")]) {
      file.commitExternally(mutation)
      file.store.pollExternal()
      versions.push(file.store.directoryVersion(prefix))
    }
    update(file, key, put(key, ""))
    assert.strictEqual(new Set([...versions, file.store.directoryVersion(prefix)]).size, 6)
  })
})

describe("a watch on a shared file", () => {
  it.live("fires however many watched keys another process changes at once", () =>
    Effect.gen(function*() {
      const file = new SharedFile()
      for (let round = 0; round < 2; round++) {
        file.rows = MANY_ROWS
        const watches = Array.from(MANY_ROWS.keys(), (key) => watch(file, key))
        file.commitExternally(clearRange("b", "c"))
        file.store.pollExternal()
        yield* untilTrue(() => watches.every((hasFired) => hasFired()))
      }
    }))

  it.each([["Unavailable", Infinity], ["FormatMismatch", 1]] as const)(
    "fires if a poll fails with %s",
    (tag, count) => {
      const file = new SharedFile()
      const hasFired = watch(file, "a")
      failReads(file, backendError(tag, "injected"), count)
      file.store.pollExternal()
      return Effect.runPromise(untilTrue(hasFired))
    }
  )
})

it("a read waits for a busy file, but not forever", () => {
  const outcomes = [3, Infinity].map((count) => {
    const file = new SharedFile()
    failReads(file, new BaseStoreBusy(backendError("Unavailable", "busy"), Effect.void), count)
    return run(outcome(get(file.begin(), "a")))
  })
  assert.deepStrictEqual(outcomes, ["success", "Unavailable"])
})

it("a transaction conflicts with a write although an earlier write of that key has been forgotten", () => {
  const file = new SharedFile()
  const [older, younger] = [file.begin(), file.begin()]
  for (const driver of [older, younger]) {
    run(get(driver, "a"))
    update(file, "x", add("a"))
    file.flush()
  }
  older.close()
  assert.strictEqual(start(commit(younger, [put("a", "")], { reads: [point("a")] }))(), "Conflict")
})

describe("after another process has overtaken a pending commit", () => {
  it("no transaction succeeds that has seen its versionstamp, or the gap to which that moves", () => {
    const file = new SharedFile()
    update(file, "x", append("log"))
    const [seen, gap] = [file.begin(), file.begin()]
    const [cursor] = run(range(seen, "l", "m"))[0]!
    run(range(gap, `${cursor}\0`, "m"))
    const ends = [
      start(commit(seen, [put("cursor", cursor)])),
      start(commit(gap, [put("y", "")], { reads: [between(`${cursor}\0`, "m")] }))
    ]
    file.commitExternally(put("a", "theirs"))
    file.flush()
    assert.deepStrictEqual(ends.map((end) => end()), ["Conflict", "Conflict"])
  })

  it("a reader fails if it has seen the pending commit without the other", () => {
    const file = new SharedFile()
    update(file, "x", put("b", "ours"))
    const reader = file.begin()
    run(get(reader, "a"))
    file.commitExternally(put("a", "theirs"))
    file.flush()
    assert.deepStrictEqual([run(get(reader, "b")), start(commit(reader, []))()], ["ours", "TransactionTooOld"])
  })
})

describe("a reader that sees a commit of another process", () => {
  it("also sees the commits before it", () => {
    const file = new SharedFile()
    const reader = file.begin()
    run(get(reader, "a"))
    update(file, "x", put("b", "first"))
    file.flush()
    file.commitExternally(put("c", "second"))
    assert.deepStrictEqual([run(get(reader, "c")), run(get(reader, "b"))], ["second", "first"])
  })

  it("waits for a pending commit without which its earlier reads would be outdated", () => {
    const file = new SharedFile()
    const reader = file.begin()
    run(get(reader, "a"))
    for (const key of ["a", "b"]) file.commitExternally(put(key, "theirs"))
    update(file, "x", clear("a"))
    assert.deepStrictEqual([run(get(reader, "b")), start(commit(reader, []))()], ["theirs", "waiting"])
  })
})
