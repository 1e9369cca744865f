/** Builds the dashboard's page into dist/dashboard. Resolves to the path of that folder. */
export const build: () => Promise<string>
