/**
 * Halves the time in which a test's child process imports the library's sources. Node.js reads the `exports` of a package
 * again for each import statement, and the sources have thousands of those, for a few hundred distinct modules.
 */
import { registerHooks, type ResolveFnOutput } from "node:module"

const SRC = new URL("../../src/", import.meta.url).href

const resolved = new Map<string, ResolveFnOutput>()

registerHooks({
  resolve: (specifier, context, resolve) => {
    const { conditions, parentURL } = context
    if (!parentURL?.startsWith(SRC)) return resolve(specifier, context)
    // `src` contains no packages, so a package's name means the same in all of its files.
    const key = `${conditions} ${specifier.startsWith(".") ? new URL(specifier, parentURL) : specifier}`
    if (!resolved.has(key)) resolved.set(key, { ...resolve(specifier, context), shortCircuit: true })
    return resolved.get(key)!
  }
})
