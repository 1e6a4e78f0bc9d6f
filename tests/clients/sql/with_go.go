// The Go drivers and tools. See test_clients.py.
package main

import (
	"context"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/pressly/goose/v3"
	"github.com/redis/go-redis/v9"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func lines() []string {
	return strings.Split(strings.TrimSpace(string(must(io.ReadAll(os.Stdin)))), "\n")
}

func decode(field, mode string) any {
	kind, digits, _ := strings.Cut(field, ":")
	raw := must(hex.DecodeString(digits))
	switch kind {
	case "bytes":
		return raw
	case "null":
		return nil
	case "int":
		return must(strconv.ParseInt(string(raw), 10, 64))
	case "float":
		return must(strconv.ParseFloat(string(raw), 64))
	case "uuid":
		var id pgtype.UUID
		return must(&id, id.Scan(string(raw)))
	case "json":
		// pgx encodes a map as JSON only in the modes that ask the server for the parameter's type.
		var headers map[string]string
		if strings.HasPrefix(mode, "cache_") && json.Unmarshal(raw, &headers) == nil {
			return headers
		}
		return json.RawMessage(raw)
	}
	return string(raw)
}

func serve(url, mode string) {
	connection := must(pgx.Connect(ctx, url+"?default_query_exec_mode="+mode))
	defer connection.Close(ctx)
	for _, line := range lines() {
		fields := strings.Split(line, "\t")
		statement, values := fields[0], []any{}
		for index, field := range fields[1:] {
			statement = strings.Replace(statement, "?", fmt.Sprint("$", index+1), 1)
			values = append(values, decode(field, mode))
		}
		if _, err := connection.Exec(ctx, statement, values...); err != nil {
			fmt.Println("error", strings.Join(strings.Fields(err.Error()), " "))
		} else {
			fmt.Println("ok")
		}
	}
}

func commit(client *redis.ClusterClient) {
	for _, line := range lines() {
		words := []any{"TXN.EXEC"}
		for _, word := range strings.Fields(line) {
			words = append(words, word)
		}
		if reply, err := client.Do(ctx, words...).Result(); err == redis.Nil {
			fmt.Println("null")
		} else {
			must(reply, err)
			fmt.Println("ok")
		}
	}
}

func main() {
	client, address, option := os.Args[1], os.Args[2], os.Args[3]
	url := "postgres://postgres@" + address
	switch client {
	case "pgx":
		serve(url, map[string]string{"direct": "cache_statement", "pooled": "cache_describe"}[option])
	case "pgx-exec":
		serve(url, "exec")
	case "pgx-simple":
		serve(url, "simple_protocol")
	case "goose":
		// goose wants a number at the start of the name.
		directory := filepath.Dir(option)
		must(0, os.Rename(option, directory+"/1_triune.sql"))
		must(must(goose.NewProvider(goose.DialectPostgres, must(sql.Open("pgx", url)), os.DirFS(directory))).Up(ctx))
	case "go-redis":
		commit(redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{address}}))
	}
}
