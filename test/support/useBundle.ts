/** Makes a process load the bundle of `buildBundle.ts` in place of the modules in it, if its environment names one. */
import { hash } from "node:crypto"
import { existsSync, realpathSync } from "node:fs"
import { registerHooks } from "node:module"
import { pathToFileURL } from "node:url"

/** Names the file of the bundle that stands for a module. */
export const fileNameOf = (url: string): string => `${hash("sha1", url)}.mjs`

const folder = process.env.EFFECT_DGEN_TEST_BUNDLE

if (folder !== undefined) {
  // Node.js identifies a module by its real path.
  const bundle = pathToFileURL(`${realpathSync(folder)}/`).href
  registerHooks({
    resolve: (specifier, context, resolve) => {
      const resolved = resolve(specifier, context)
      const bundled = new URL(fileNameOf(resolved.url), bundle)
      return existsSync(bundled) ? { url: bundled.href, format: "module" } : resolved
    }
  })
}
