/**
 * Tests that a browser can create a client from the server's protocol: the bundle has no Node.js dependencies and works
 * in a real page.
 */
import { assert, describe, it, layer } from "@effect/vitest"
import { Effect } from "effect"
import { builtinModules } from "node:module"
import * as path from "node:path"
import { build } from "vite"
import { inChromium, startBrowser } from "../../support/chromium.ts"
import { Url } from "./support.ts"
import { layerTestServer } from "./support.ts"

const root = path.join(import.meta.dirname, "../../..")

/** Bundles a module. Returns the code and all modules that were parsed, including tree-shaken ones. */
const bundle = async (entry: string): Promise<{ readonly code: string; readonly modules: ReadonlyArray<string> }> => {
  const modules: Array<string> = []
  const built = await build({
    root,
    configFile: false,
    logLevel: "silent",
    resolve: { conditions: ["effect-dgen-source"] },
    build: { write: false, lib: { entry, formats: ["es"], fileName: "page" } },
    plugins: [{ name: "record-modules", moduleParsed: ({ id }) => void modules.push(id) }]
  })
  const [first] = [built].flat()
  assert.isTrue(first !== undefined && "output" in first)
  return { code: (first as { output: ReadonlyArray<{ code: string }> }).output[0]!.code, modules }
}

const isNodeModule = (id: string): boolean =>
  id.startsWith("node:") || id.includes("__vite-browser-external") || builtinModules.includes(id)

const page = path.join(import.meta.dirname, "page.ts")

describe("a definition in a browser", () => {
  it("a Vite bundle of a client contains no Node.js modules and no server runtime", async () => {
    const { code, modules } = await bundle(page)
    assert.deepStrictEqual(modules.filter(isNodeModule), [])
    assert.notMatch(code.replaceAll(/\/\*[\s\S]*?\*\/|\/\/.*$/gm, ""), /\bBuffer\.|\bprocess\.\w|\brequire\(/)
    const libraryModules = modules.filter((id) => path.normalize(id).startsWith(path.join(root, "src")))
      .map((id) => path.relative(path.join(root, "src"), id).replaceAll(path.sep, "/"))
    assert.includeMembers(libraryModules, ["Protocol.ts", "DgenProxy.ts"])
    const unexpected = libraryModules.filter((id) =>
      id !== "internal/base/collections/getOrCreate.ts" &&
      id !== "internal/queue/deadLetterCause.ts" &&
      !/^internal\/base\/platform\/(?:acrossCopies|effectInternals|realms|version)\.ts$/.test(id) &&
      !/^(?:Protocol|DgenProxy)\.ts$|^internal\/(?:base\/(?:encoding|diagnostics|options|redaction)|adapters\/proxy\/definition|server\/(?:definition|errors))\//
        .test(
          id
        )
    )
    assert.deepStrictEqual(unexpected, [])
  })

  inChromium("a client in Chromium", () => {
    layer(layerTestServer(), { excludeTestServices: true })((it) => {
      it.effect("a page in a browser can call a server", () =>
        Effect.gen(function*() {
          const url = yield* Url
          const result = yield* Effect.promise(async () => {
            const { code } = await bundle(page)
            const browser = await startBrowser()
            const tab = await browser.newPage()
            // The page is mocked on the server's origin. Its requests go over the network.
            await tab.route(
              `${url}/page`,
              (route) => route.fulfill({ contentType: "text/html", body: `<script type="module">${code}</script>` })
            )
            await tab.goto(`${url}/page`)
            return tab.evaluate(() => (globalThis as any).result as Promise<unknown>)
          })
          assert.deepStrictEqual(result, {
            notes: ["from a page"],
            balance: 70,
            error: { tag: "Overdrawn", balance: 70 }
          })
        }))
    })
  })
})
