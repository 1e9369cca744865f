/** The version in `package.json`, which a bundle does not contain. `scripts/version.mjs` updates it for a release. */
export const VERSION = "0.3.0"
