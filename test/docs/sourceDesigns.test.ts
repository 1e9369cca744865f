/** Checks that the page on the source designs names only parts of the API that exist. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Option, Predicate, Schema } from "effect"
import * as Library from "../../src/index.ts"
import { DgenTest } from "../../src/testing/index.ts"
import { read, sources } from "./documents.ts"

const { DgenServer, Jobs, Tenant } = Library

/** The first column of each table has the names of the source design. */
const page = ["docs/internals/source-designs.md", "docs/internals/source-layouts.md"].map(read).join("\n")
  .replaceAll(/^\|[^|]*/gm, "")

/** The code spans that are a name or a call, without the arguments. */
const names = [...page.matchAll(/`([^`(]*)[^`]*`/g)].map((match) => match[1]!).filter((name) => /^[\w.]+$/.test(name))

const isField = (name: string): boolean => /^[a-z]\w*$/.test(name)

const hasPath = (value: unknown, [key, ...rest]: ReadonlyArray<string>): boolean =>
  key === undefined || (Predicate.hasProperty(value, key) && hasPath(value[key], rest))

class Server
  extends DgenServer.Service<Server>()("Server", { state: Schema.Int, messages: { Go: DgenServer.cast() } })
{}

const behaviour = Server.behaviour({ init: Effect.succeed(0), handlers: { Go: () => DgenServer.noReply(1) } })

describe("the page on the source designs", () => {
  it.live("every module, function, method and error that it names exists", () =>
    Effect.gen(function*() {
      const handle = yield* Server.start(behaviour, { tuid: ["server"] })
      const type = Jobs.make("type", { data: Schema.Int })
      yield* Tenant.transact(type.add("job", 0))
      const job = Option.getOrThrow(yield* type.accept())
      const api = { ...Library, DgenTest, Server, handle, type, job }

      const paths = names.filter((name) => !isField(name))
      assert.include(paths, "type.resubmitJob")
      assert.deepStrictEqual(paths.filter((path) => !hasPath(api, path.split("."))), [])
    }).pipe(Effect.scoped, Effect.provide(DgenTest.layer())))

  it("every option and field that it names is declared in a module with public types", () => {
    const declarations = sources.map(read).filter((code) => code.includes("@since")).join("\n")
    const declared = new Set([...declarations.matchAll(/readonly (\w+)\??:/g)].map((match) => match[1]))

    const fields = names.filter(isField)
    assert.include(fields, "consumeK")
    assert.deepStrictEqual(fields.filter((field) => !declared.has(field)), [])
  })
})
