import csv, sys

print(sum(float(row["price"]) for row in csv.DictReader(open(sys.argv[1]))))
